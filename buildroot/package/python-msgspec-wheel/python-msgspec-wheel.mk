################################################################################
#
# python-msgspec-wheel
#
################################################################################

PYTHON_MSGSPEC_WHEEL_VERSION = 0.23.0
PYTHON_MSGSPEC_WHEEL_SOURCE = msgspec-$(PYTHON_MSGSPEC_WHEEL_VERSION)-cp314-cp314-manylinux2014_aarch64.manylinux_2_17_aarch64.manylinux_2_28_aarch64.whl
PYTHON_MSGSPEC_WHEEL_SITE = $(SHOAL_WHEEL_SITE)/d8/23/9e82922d6450f094814babc17561f55e4ba304d6627a791af46f2c6fc249
PYTHON_MSGSPEC_WHEEL_LICENSE = BSD-3-Clause
PYTHON_MSGSPEC_WHEEL_LICENSE_FILES = msgspec-$(PYTHON_MSGSPEC_WHEEL_VERSION).dist-info/licenses/LICENSE
PYTHON_MSGSPEC_WHEEL_DEPENDENCIES = python3
PYTHON_MSGSPEC_WHEEL_EXTRACT_CMDS = $(SHOAL_EXTRACT_WHEEL)
PYTHON_MSGSPEC_WHEEL_INSTALL_TARGET_CMDS = $(SHOAL_INSTALL_WHEEL)

$(eval $(generic-package))
