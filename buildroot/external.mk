# What the packages python-*-wheel share. They come from where Buildroot gets its own Python packages.
SHOAL_WHEEL_SITE = $(firstword $(subst /packages/, ,$(PYTHON_ATTRS_SITE)))/packages
SHOAL_WHEEL_PYTHON = 3.14
SHOAL_SITE_PACKAGES = $(TARGET_DIR)/usr/lib/python$(PYTHON3_VERSION_MAJOR)/site-packages
SHOAL_EXTRACT_WHEEL = $(UNZIP) -d $(@D) $($(PKG)_DL_DIR)/$($(PKG)_SOURCE)

define SHOAL_INSTALL_WHEEL
	mkdir -p $(SHOAL_SITE_PACKAGES)
	cp -a $(@D)/* $(SHOAL_SITE_PACKAGES)
endef

# These mistakes would otherwise show only after the whole build.
ifeq ($(BR2_PACKAGE_PYTHON_SHOAL)$(BR_BUILDING),yy)
ifneq ($(PYTHON3_VERSION_MAJOR),$(SHOAL_WHEEL_PYTHON))
$(error shoal's wheels need Python $(SHOAL_WHEEL_PYTHON): use Buildroot 2026.08)
endif
ifeq ($(wildcard $(BR2_EXTERNAL_SHOAL_PATH)/../.venv/bin/shoal),)
$(error The image is made with shoal's own tools: run 'make venv' in its repository)
endif
endif

include $(sort $(wildcard $(BR2_EXTERNAL_SHOAL_PATH)/package/*/*.mk))
