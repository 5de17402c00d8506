#!/bin/sh
# Checks this tree with the tools of the Buildroot in the directory $1. Nothing is downloaded.
set -eu
tree=$(realpath "$(dirname "$0")")
cd "${1:?give the directory of Buildroot: make buildroot-check BUILDROOT=DIRECTORY}"
output=$(mktemp -d)
trap 'rm -rf "$output"' EXIT

utils/check-package --br2-external "$tree/Config.in" "$tree/external.mk" "$tree"/package/*/* "$tree"/configs/*

find . -name 'Config*' -type f -exec sed -En 's/^(menu)?config (BR2_\w+).*/\2/p' {} + >"$output/symbols"
if grep -vxFf "$output/symbols" "$tree/buildroot-symbols.txt"; then
    echo "Buildroot does not have these symbols: correct them" >&2
    exit 1
fi

# Kconfig silently drops a line whose dependencies are not met.
for config in "$tree"/configs/*; do
    make -s O="$output" BR2_EXTERNAL="$tree" "${config##*/}"
    make -s O="$output" BR2_DEFCONFIG="$output/saved" savedefconfig
    diff -u "$config" "$output/saved"
done
