################################################################################
#
# python-lz4-wheel
#
################################################################################

PYTHON_LZ4_WHEEL_VERSION = 4.4.5
PYTHON_LZ4_WHEEL_SOURCE = lz4-$(PYTHON_LZ4_WHEEL_VERSION)-cp314-cp314-manylinux2014_aarch64.manylinux_2_17_aarch64.manylinux_2_28_aarch64.whl
PYTHON_LZ4_WHEEL_SITE = $(SHOAL_WHEEL_SITE)/67/79/a4e91872ab60f5e89bfad3e996ea7dc74a30f27253faf95865771225ccba
PYTHON_LZ4_WHEEL_LICENSE = BSD-3-Clause, BSD-2-Clause (liblz4)
PYTHON_LZ4_WHEEL_LICENSE_FILES = lz4-$(PYTHON_LZ4_WHEEL_VERSION).dist-info/licenses/LICENSE
PYTHON_LZ4_WHEEL_DEPENDENCIES = python3
PYTHON_LZ4_WHEEL_EXTRACT_CMDS = $(SHOAL_EXTRACT_WHEEL)
PYTHON_LZ4_WHEEL_INSTALL_TARGET_CMDS = $(SHOAL_INSTALL_WHEEL)

$(eval $(generic-package))
