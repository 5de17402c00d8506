################################################################################
#
# python-shoal
#
################################################################################

PYTHON_SHOAL_SITE = $(BR2_EXTERNAL_SHOAL_PATH)/..
PYTHON_SHOAL_SITE_METHOD = local
PYTHON_SHOAL_SETUP_TYPE = hatch
PYTHON_SHOAL_LICENSE = Apache-2.0
PYTHON_SHOAL_LICENSE_FILES = LICENSE

# A checkout may also hold data, keys and Buildroot's own output.
PYTHON_SHOAL_OVERRIDE_SRCDIR_RSYNC_EXCLUSIONS = \
	$(addprefix --include=/,core device docs host_tools nerves-like-image pyproject.toml README.md CHANGELOG.md LICENSE) \
	--exclude='/*' --exclude=__pycache__

define PYTHON_SHOAL_REMOVE_HOST_TOOLS
	rm -rf $(TARGET_DIR)/usr/bin/shoal $(addprefix $(SHOAL_SITE_PACKAGES)/,shoal_host shoal/testing)
endef
PYTHON_SHOAL_POST_INSTALL_TARGET_HOOKS += PYTHON_SHOAL_REMOVE_HOST_TOOLS

$(eval $(python-package))
