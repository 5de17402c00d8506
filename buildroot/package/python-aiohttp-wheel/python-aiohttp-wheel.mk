################################################################################
#
# python-aiohttp-wheel
#
################################################################################

PYTHON_AIOHTTP_WHEEL_VERSION = 3.14.5
PYTHON_AIOHTTP_WHEEL_SOURCE = aiohttp-$(PYTHON_AIOHTTP_WHEEL_VERSION)-cp314-cp314-manylinux2014_aarch64.manylinux_2_17_aarch64.manylinux_2_28_aarch64.whl
PYTHON_AIOHTTP_WHEEL_SITE = $(SHOAL_WHEEL_SITE)/19/b0/5aa186d56ce2334dabe29b70bd99dc8ae926ee44184c0de64a53d415a4f3
PYTHON_AIOHTTP_WHEEL_LICENSE = Apache-2.0, MIT (llhttp)
PYTHON_AIOHTTP_WHEEL_LICENSE_FILES = aiohttp-$(PYTHON_AIOHTTP_WHEEL_VERSION).dist-info/licenses/LICENSE.txt aiohttp-$(PYTHON_AIOHTTP_WHEEL_VERSION).dist-info/licenses/vendor/llhttp/LICENSE
PYTHON_AIOHTTP_WHEEL_DEPENDENCIES = python3
PYTHON_AIOHTTP_WHEEL_EXTRACT_CMDS = $(SHOAL_EXTRACT_WHEEL)
PYTHON_AIOHTTP_WHEEL_INSTALL_TARGET_CMDS = $(SHOAL_INSTALL_WHEEL)

$(eval $(generic-package))
