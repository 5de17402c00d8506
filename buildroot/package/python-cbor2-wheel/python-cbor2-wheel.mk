################################################################################
#
# python-cbor2-wheel
#
################################################################################

PYTHON_CBOR2_WHEEL_VERSION = 6.4.1
PYTHON_CBOR2_WHEEL_SOURCE = cbor2-$(PYTHON_CBOR2_WHEEL_VERSION)-cp314-cp314-manylinux_2_28_aarch64.whl
PYTHON_CBOR2_WHEEL_SITE = $(SHOAL_WHEEL_SITE)/18/19/cad92cc95bc05ba7abbfea0fd4b49c1006162e3d5d2bd6830d607e4ba3f0
PYTHON_CBOR2_WHEEL_LICENSE = MIT
PYTHON_CBOR2_WHEEL_LICENSE_FILES = cbor2-$(PYTHON_CBOR2_WHEEL_VERSION).dist-info/licenses/LICENSE.txt
PYTHON_CBOR2_WHEEL_DEPENDENCIES = python3
PYTHON_CBOR2_WHEEL_EXTRACT_CMDS = $(SHOAL_EXTRACT_WHEEL)
PYTHON_CBOR2_WHEEL_INSTALL_TARGET_CMDS = $(SHOAL_INSTALL_WHEEL)

$(eval $(generic-package))
