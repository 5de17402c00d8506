################################################################################
#
# python-apsw-wheel
#
################################################################################

PYTHON_APSW_WHEEL_VERSION = 3.55.0.0
PYTHON_APSW_WHEEL_SOURCE = apsw-$(PYTHON_APSW_WHEEL_VERSION)-cp314-cp314-manylinux_2_28_aarch64.whl
PYTHON_APSW_WHEEL_SITE = $(SHOAL_WHEEL_SITE)/04/5f/4b53d027b443e0a21a062b7b50e565f387f5cc8b45770403665f2f2a6ec3
PYTHON_APSW_WHEEL_LICENSE = Zlib, blessing (SQLite)
PYTHON_APSW_WHEEL_LICENSE_FILES = apsw-$(PYTHON_APSW_WHEEL_VERSION).dist-info/licenses/LICENSE
PYTHON_APSW_WHEEL_DEPENDENCIES = python3
PYTHON_APSW_WHEEL_EXTRACT_CMDS = $(SHOAL_EXTRACT_WHEEL)
PYTHON_APSW_WHEEL_INSTALL_TARGET_CMDS = $(SHOAL_INSTALL_WHEEL)

$(eval $(generic-package))
