"""Makes, signs and checks update bundles with RAUC."""

from __future__ import annotations

import re
from pathlib import Path
from tempfile import TemporaryDirectory

from shoal.firmware.bundle import (
    INTERFACES_PREFIX,
    LEVEL_PREFIX,
    OLDEST_LEVEL_PREFIX,
    OVERLAY_PREFIX,
    PYTHON_PREFIX,
    SLOT_CLASSES,
    Bundle,
    check_payload,
    read_bundle,
)
from shoal.firmware.release import Extent, ImageManifest, Release
from shoal_host.image.card_image import read_extent, read_manifest
from shoal_host.image.certificates import describe_keyring
from shoal_host.image.keys import read_certificates, require_key
from shoal_host.image.overlay_record import hashes_of
from shoal_host.image.programs import require, run
from shoal_host.image.sources import card_layout
from shoal_host.terminal.exits import DAMAGED, DENIED, USAGE, Failure


def slot_extents(manifest: ImageManifest) -> dict[str, Extent]:
    """Map each RAUC slot class (boot, rootfs) to the location of its file system in the card image."""
    extents = {extent.partition: extent for extent in manifest.extents}
    return dict(zip(SLOT_CLASSES, (extents["boot-a"], extents["root-a"]), strict=True))


def make_bundle(image: Path, keys: Path, output: Path) -> None:
    """Write the update bundle for `image`, and sign it with `keys`.

    Raises Failure, for example if a board running `image` would refuse updates signed with `keys`. May also raise
    OSError.
    """
    require("rauc", "mksquashfs", "unsquashfs")
    manifest = read_manifest(card_layout(), image)
    if not read_certificates(keys).trusted_by(manifest.keyring):
        raise Failure(
            f"{image} trusts {describe_keyring(manifest.keyring)}, "
            f"so a board that runs it would refuse further updates signed with {keys}. "
            "Use the same --keys for building and bundling. To move boards to other keys, "
            "build and bundle with the new keys. Then use `shoal image sign` "
            "to re-sign the bundle with the keys that the boards trust now",
            USAGE,
        )
    with TemporaryDirectory(dir=output.absolute().parent, prefix=".bundle-") as temporary:
        content = Path(temporary, "content")
        content.mkdir()
        for name, extent in slot_extents(manifest).items():
            (content / f"{name}.img").write_bytes(read_extent(image, extent))
        _pack(content, manifest.release, keys).replace(output)


def sign_bundle(bundle: Path, keys: Path, output: Path) -> None:
    """Verify `bundle`, and repack its images into `output` with a new signature. Raises Failure, OSError.

    `rauc resign` is not used, because RAUC 1.8 would add the old hash tree to the payload and so enlarge every delta.
    """
    require("rauc", "mksquashfs", "unsquashfs")
    described = checked_bundle(bundle)
    with TemporaryDirectory(dir=output.absolute().parent, prefix=".bundle-") as temporary:
        content = Path(temporary, "content")
        run("unsquashfs", "-dest", content, bundle.absolute(), *(f"{name}.img" for name in SLOT_CLASSES))
        packed = _pack(content, described, keys)
        if read_bundle(packed).images != described.images:
            raise Failure(
                f"{bundle} contains images that do not match its manifest: run `shoal image bundle`", DAMAGED
            )
        packed.replace(output)


def checked_bundle(path: Path) -> Bundle:
    """Read a bundle and check its payload, but not its signature. Raises Failure, OSError."""
    try:
        bundle = read_bundle(path)
        check_payload(path, bundle)
    except ValueError as error:
        raise Failure(
            f"{path} cannot be used: {error}. Copy it again, or run `shoal image bundle`", DAMAGED
        ) from error
    return bundle


def check_signature(bundle: Path, keyring: str) -> None:
    """Raise Failure if a board with `keyring` would refuse the bundle's signature. May also raise OSError."""
    require("rauc")
    with TemporaryDirectory() as temporary:
        file = Path(temporary, "keyring.pem")
        file.write_text(keyring)
        try:
            run("rauc", "info", f"--keyring={file}", bundle.absolute())
        except Failure as error:
            raise Failure(
                f"{bundle} has no valid signature from {describe_keyring(keyring)}. Pass the signer's keys with "
                f"--keys, or sign the bundle again if the keys have been rotated ({error.detail})",
                DENIED,
            ) from error


def _pack(content: Path, release: Release | Bundle, keys: Path) -> Path:
    """Pack the images in the directory `content` into a signed bundle next to it, and return the bundle's path."""
    (content / "manifest.raucm").write_text(_manifest(release, _python_in(content / "rootfs.img")))
    bundle = content.with_suffix(".raucb")
    signing = _signing_options(keys, content.parent)
    # Turn off squashfs compression. It would make unchanged parts of the images look different, and so enlarge delta
    # updates.
    run("rauc", "bundle", *signing, "--mksquashfs-args=-noD -noF", content, bundle)
    return bundle


def _python_in(root: Path) -> str | None:
    """Return the Python version in the image `root`, or None if the image is not SquashFS or has no Python."""
    with root.open("rb") as file:
        if file.read(4) != b"hsqs":
            return None
    found = re.search(r"/usr/lib/python(3\.[0-9]+)/os\.pyc?$", run("unsquashfs", "-ls", root), re.MULTILINE)
    return found[1] if found else None


def _manifest(release: Release | Bundle, python: str | None) -> str:
    facts = [PYTHON_PREFIX + python] if python else []
    if release.interfaces:
        facts.append(INTERFACES_PREFIX + " ".join(release.interfaces))
    if overlay := release.overlay if isinstance(release, Bundle) else hashes_of(release.overlay):
        facts.append(OVERLAY_PREFIX + " ".join(overlay))
    if release.oldest_level > 1:
        facts.append(f"{OLDEST_LEVEL_PREFIX}{release.oldest_level}")
    description = f"description={', '.join(facts)}\n" if facts else ""
    return (
        f"[update]\ncompatible={release.compatible}\nversion={release.version}\n{description}"
        f"build={LEVEL_PREFIX}{release.feature_level}\n[bundle]\nformat=verity\n"
    ) + "".join(f"[image.{name}]\nfilename={name}.img\n" for name in SLOT_CLASSES)


def _signing_options(keys: Path, work: Path) -> list[str]:
    certificates = read_certificates(keys)
    files = [
        ("cert", certificates.release),
        ("signing-keyring", certificates.keyring),
    ]
    files += [("intermediate", certificate) for certificate in certificates.chain]
    options = [f"--key={require_key(keys, certificates, 'release').absolute()}"]
    for number, (option, content) in enumerate(files):
        (work / f"{number}.pem").write_text(content)
        options.append(f"--{option}={work / f'{number}.pem'}")
    return options
