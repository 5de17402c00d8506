################################################################################
#
# python-apsw-wheel
#
################################################################################

PYTHON_APSW_WHEEL_VERSION = 3.54.1.0
PYTHON_APSW_WHEEL_SOURCE = apsw-$(PYTHON_APSW_WHEEL_VERSION)-cp314-cp314-manylinux_2_28_aarch64.whl
PYTHON_APSW_WHEEL_SITE = $(SHOAL_WHEEL_SITE)/8b/9b/5395fd4f6a95f2ef1c567393e1c00f831c66e6040bcb6eb723430e27b4ac
PYTHON_APSW_WHEEL_LICENSE = Zlib, blessing (SQLite)
PYTHON_APSW_WHEEL_LICENSE_FILES = apsw-$(PYTHON_APSW_WHEEL_VERSION).dist-info/licenses/LICENSE
PYTHON_APSW_WHEEL_DEPENDENCIES = python3
PYTHON_APSW_WHEEL_EXTRACT_CMDS = $(SHOAL_EXTRACT_WHEEL)
PYTHON_APSW_WHEEL_INSTALL_TARGET_CMDS = $(SHOAL_INSTALL_WHEEL)

$(eval $(generic-package))
