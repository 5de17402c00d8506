"""Checks the generated firmware files and the boot environment with the real programs that read them."""

from __future__ import annotations

import configparser
import json
import re
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
from hypothesis import example, given, settings
from hypothesis import strategies as st

from shoal.firmware.blocks import FIRST_BOOT, CardFile
from shoal.firmware.environment import decode_environment, encode_environment
from shoal.firmware.layout import MIB, SECTOR, SLOTS, Layout
from shoal_host.image import generated
from shoal_host.image.card_image import assemble, read_extent, read_manifest
from shoal_host.image.programs import run
from shoal_host.image.sources import SOURCES, recipe
from tests.support.fixtures.firmware import LAYOUT, RELEASE
from tools.manual import card_table


@st.composite
def layouts(draw) -> Layout:
    """Generates card layouts that have the areas of `LAYOUT`, but with random offsets and partition sizes."""
    start_mib, blocks, partitions = 0, {}, {}
    for name, area in LAYOUT.areas.items():
        start_mib += 4 * draw(st.integers(1, 3))
        if name in LAYOUT.blocks:
            blocks[name] = msgspec.structs.replace(area, start_mib=start_mib)
        else:
            size_mib = 4 * draw(st.integers(1, 9))
            partitions[name] = msgspec.structs.replace(area, start_mib=start_mib, size_mib=size_mib)
            start_mib += size_mib
    return Layout(blocks, partitions)


@given(layouts())
@example(LAYOUT)
@settings(max_examples=10)
def test_all_generated_files_agree_with_the_table(layout: Layout) -> None:
    with TemporaryDirectory() as directory:
        image, contents = (
            Path(directory, "card"),
            {name: Path(directory, name) for name in generated.FILLED_PARTITIONS},
        )
        for name, file in contents.items():
            file.write_text(name)
        assemble(layout, RELEASE, contents, image)
        table = json.loads(run("sfdisk", "--json", image))["partitiontable"]["partitions"]
        found = {int(row["node"][-1]): (row["start"] * SECTOR, row["size"] * SECTOR) for row in table}
        del found[4]
        assert found == {part.number: (part.offset, part.size) for part in layout.partitions.values()}
        assert [read_extent(image, each).decode() for each in read_manifest(layout, image).extents] == list(
            contents
        )
        assert CardFile(image).read(layout.blocks["first-boot"].offset, len(FIRST_BOOT)) == FIRST_BOOT
        for board in recipe().boards.values():
            script = generated.boot_script(layout, board)
            reads = set(re.findall(r" read \w+ (0x\w+) (0x\w+)", script))
            blocks = [
                CardFile(image).read(int(at, 16) * SECTOR, int(size, 16) * SECTOR) for at, size in reads
            ]
            assert [decode_environment(block) for block in blocks] == [{"BOOT_ORDER": "A"}] * 2
            assert re.findall(r"devnum}:(\d)", script) == [str(layout.boot(slot).number) for slot in SLOTS]
            assert f"slot=B*) partition={layout.root('B').number}" in generated.initramfs_script(
                layout, board
            )
    rauc = configparser.ConfigParser()
    rauc.read_string(generated.rauc_config(layout, RELEASE))
    for index, slot in enumerate(SLOTS):
        assert rauc[f"slot.rootfs.{index}"]["bootname"] == slot
        assert found[int(rauc[f"slot.rootfs.{index}"]["device"][-1])][0] == layout.root(slot).offset
        assert found[int(rauc[f"slot.boot.{index}"]["device"][-1])][0] == layout.boot(slot).offset
    starts = [int(row.split("|")[3].split()[0]) * MIB for row in card_table(layout).splitlines()[2:]]
    assert starts == [area.offset for area in layout.areas.values()]


@given(st.dictionaries(st.text("ABC_", min_size=1, max_size=9), st.text("AB =1ü", min_size=1, max_size=9)))
def test_the_environment_is_what_the_tools_of_u_boot_read_and_write(variables: dict[str, str]) -> None:
    size = LAYOUT.blocks["environment"].size
    with TemporaryDirectory() as directory:
        block, config = Path(directory, "block"), Path(directory, "config")
        block.write_bytes(encode_environment(variables, size))
        config.write_text(f"{block} 0 {size:#x}\n")
        assert dict(line.split("=", 1) for line in run("fw_printenv", "-c", config).splitlines()) == variables
        run("fw_setenv", "-c", config, "BOOT_TRY", "B")
        assert decode_environment(block.read_bytes()) == variables | {"BOOT_TRY": "B"}


def test_shell_scripts_pass_shellcheck(tmp_path: Path) -> None:
    (tmp_path / "init").write_text(generated.initramfs_script(LAYOUT, recipe().boards["rpi4"]))
    files = filter(Path.is_file, (SOURCES / "overlay").rglob("*"))
    scripts = [file for file in files if file.read_bytes().startswith(b"#!")]
    assert scripts
    assert run("shellcheck", tmp_path / "init", *scripts) == ""
