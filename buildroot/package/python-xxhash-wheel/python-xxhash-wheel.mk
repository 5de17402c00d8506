################################################################################
#
# python-xxhash-wheel
#
################################################################################

PYTHON_XXHASH_WHEEL_VERSION = 4.1.0
PYTHON_XXHASH_WHEEL_SOURCE = xxhash-$(PYTHON_XXHASH_WHEEL_VERSION)-cp314-cp314-manylinux2014_aarch64.manylinux_2_17_aarch64.manylinux_2_28_aarch64.whl
PYTHON_XXHASH_WHEEL_SITE = $(SHOAL_WHEEL_SITE)/41/80/1cef9476824bf5ae4e8b2f7e8138b004b7b4e2f129a00df8339f21dd4f35
PYTHON_XXHASH_WHEEL_LICENSE = BSD-2-Clause
PYTHON_XXHASH_WHEEL_LICENSE_FILES = xxhash-$(PYTHON_XXHASH_WHEEL_VERSION).dist-info/licenses/LICENSE
PYTHON_XXHASH_WHEEL_DEPENDENCIES = python3
PYTHON_XXHASH_WHEEL_EXTRACT_CMDS = $(SHOAL_EXTRACT_WHEEL)
PYTHON_XXHASH_WHEEL_INSTALL_TARGET_CMDS = $(SHOAL_INSTALL_WHEEL)

$(eval $(generic-package))
