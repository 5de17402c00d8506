################################################################################
#
# python-yarl-wheel
#
################################################################################

PYTHON_YARL_WHEEL_VERSION = 1.25.1
PYTHON_YARL_WHEEL_SOURCE = yarl-$(PYTHON_YARL_WHEEL_VERSION)-cp314-cp314-manylinux2014_aarch64.manylinux_2_17_aarch64.manylinux_2_28_aarch64.whl
PYTHON_YARL_WHEEL_SITE = $(SHOAL_WHEEL_SITE)/e5/5f/ed1538bcd06009fe990d6d283dd7667f639e62a81e35c6d8c6ef6c08fb3c
PYTHON_YARL_WHEEL_LICENSE = Apache-2.0
PYTHON_YARL_WHEEL_LICENSE_FILES = yarl-$(PYTHON_YARL_WHEEL_VERSION).dist-info/licenses/LICENSE yarl-$(PYTHON_YARL_WHEEL_VERSION).dist-info/licenses/NOTICE
PYTHON_YARL_WHEEL_DEPENDENCIES = python3
PYTHON_YARL_WHEEL_EXTRACT_CMDS = $(SHOAL_EXTRACT_WHEEL)
PYTHON_YARL_WHEEL_INSTALL_TARGET_CMDS = $(SHOAL_INSTALL_WHEEL)

$(eval $(generic-package))
