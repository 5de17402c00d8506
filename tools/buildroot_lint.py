"""Finds mistakes in a BR2_EXTERNAL tree without Buildroot."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

import kconfiglib


def variables(package: Path) -> dict[str, str]:
    """Return the single-line variables of a package's .mk file, with the version variable expanded.

    The package prefix is removed from each variable's name.
    """
    prefix = package.name.upper().replace("-", "_")
    found = dict(re.findall(rf"(?m)^{prefix}_(\w+) = (.*)$", (package / f"{package.name}.mk").read_text()))
    return {
        name: text.replace(f"$({prefix}_VERSION)", found.get("VERSION", "")) for name, text in found.items()
    }


def mistakes(scratch: Path) -> Iterator[str]:
    """Lint the tree that BR2_EXTERNAL_SHOAL_PATH names. The tree's Config.in uses that variable to find packages."""
    tree = Path(os.environ["BR2_EXTERNAL_SHOAL_PATH"])
    configs = sorted(tree.glob("configs/*"))
    strings = set(re.findall(r'(\w+)="', "".join(config.read_text() for config in configs)))
    derived = {"BR2_TOOLCHAIN_USES_GLIBC", "BR2_PACKAGE_HOST_RUSTC_TARGET_ARCH_SUPPORTS"}
    stubs = "".join(
        f'config {name}\n {"string" if name in strings else "bool"} "stub"\n'
        + " default y\n" * (name in derived)
        for name in (tree / "buildroot-symbols.txt").read_text().split()
    )
    (scratch / "Kconfig").write_text(f'{stubs}source "{tree}/Config.in"\n')
    kconfig = kconfiglib.Kconfig(str(scratch / "Kconfig"), warn_to_stderr=False)
    kconfig.warn_assign_undef = True
    yield from (
        f"{name} is unknown" for name, each in kconfig.syms.items() if "BR2" in name and not each.nodes
    )
    packages = sorted(tree.glob("package/*"))
    for config in configs:
        (scratch / config.name).write_text(re.sub(r"(?m)^(# )?BR2_", r"\1CONFIG_BR2_", config.read_text()))
        kconfig.load_config(str(scratch / config.name))
        for package in packages:
            symbol = kconfig.syms.get(f"BR2_PACKAGE_{package.name.upper().replace('-', '_')}")
            if symbol is None or symbol.str_value != "y":
                yield f"{config.name} does not build {package.name}"
        if kconfig.syms["BR2_PACKAGE_PYTHON3_PY_PYC"].str_value != "y":
            yield f"{config.name} leaves out Python's source files, which the node serves to microcontrollers"
        named = re.findall(r'_SHOAL_PATH\)/([^ "]+)', config.read_text())
        yield from (f"{name} is missing" for name in named if not (tree / name).exists())
    yield from kconfig.warnings
    for package in packages:
        found = variables(package)
        hashed = re.findall(
            r"(?m)^sha256  [0-9a-f]{64}  (\S+)$", (package / f"{package.name}.hash").read_text()
        )
        if not (found.get("LICENSE") and found.get("LICENSE_FILES")):
            yield f"{package.name} has no licence"
        files = f"{found.get('SOURCE', '')} {found.get('LICENSE_FILES', '')}".split()
        yield from (f"{name} has no hash" for name in files if name not in hashed)
