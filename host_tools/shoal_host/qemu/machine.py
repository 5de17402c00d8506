"""Runs one emulated board, without KVM. The board's network reaches only the other emulated boards."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final, Self

from shoal_host.image.programs import require, run
from shoal_host.image.sources import card_layout
from shoal_host.local.children import tied_to_parent
from shoal_host.terminal.exits import Failure

EMULATED_BOARD: Final = "qemu-virt-arm64"
_QEMU: Final = "qemu-system-aarch64"


def bootloader_file(card: Path, name: str) -> str:
    """Extract the file `name` from the card image's boot loader partition, and return the copy's file name.

    The copy is written next to `card`.
    """
    partition = f"{card.name}@@{card_layout().partitions['bootloader'].offset}"
    copy = f"{card.stem}-{name}"
    run("mcopy", "-n", "-i", partition, f"::{name}", copy, cwd=card.parent, env={"MTOOLS_SKIP_CHECK": "1"})
    return copy


def virt_arguments(
    card: Path, number: int, ports: Mapping[int, int], lan_port: int | None = None
) -> list[str]:
    """Return QEMU's arguments for the board with the one-based index `number`.

    `ports` maps ports of the board to ports on 127.0.0.1. Boards with the same `lan_port` are connected by a second
    interface, whose packets travel over this machine's loopback interface.
    """
    forwards = "".join(f",hostfwd=tcp:127.0.0.1:{outer}-:{inner}" for inner, outer in ports.items())
    networks = [f"user,restrict=on,ipv6=off,net=10.0.{number}.0/24{forwards}"]
    if lan_port is not None:
        networks.append(f"socket,mcast=239.255.45.89:{lan_port},localaddr=127.0.0.1")
    hardware = "-machine virt -cpu cortex-a53 -smp 2 -m 512 -device i6300esb -device virtio-rng-pci"
    arguments = [*hardware.split(), "-bios", bootloader_file(card, "u-boot.bin")]
    arguments += [
        "-drive",
        f"if=none,id=card,format=raw,file={card.name}",
        "-device",
        "virtio-blk-pci,drive=card",
    ]
    for index, network in enumerate(networks):
        arguments += ["-netdev", f"{network},id=net{index}"]
        arguments += [
            "-device",
            f"virtio-net-pci,netdev=net{index},romfile=,mac=52:54:00:00:{index:02}:{number:02}",
        ]
    return arguments


class Machine:
    """A running emulator, killed when its `with` block ends. Its console is logged to a file next to `card`."""

    def __init__(self, card: Path, arguments: list[str]) -> None:
        require(_QEMU)
        self.console = card.with_suffix(".log")
        self._read_bytes = 0
        command = [_QEMU, *arguments, "-accel", "tcg,thread=multi", "-nodefaults", "-display", "none"]
        with self.console.open("wb") as console:
            self._process = subprocess.Popen(
                tied_to_parent("/usr/bin/env", *command, "-serial", "stdio"),
                cwd=card.parent,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                process_group=0,  # keep Ctrl-C from reaching QEMU; the caller handles it
            )
        self.pid = self._process.pid

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.cut_power()

    def cut_power(self) -> None:
        """Kill the emulator, which simulates a power cut."""
        self._process.kill()
        self._process.wait()

    def has_failed(self) -> bool:
        """Return whether the emulator has exited with an error. After `kill`, QEMU exits with code 0."""
        return (self._process.poll() or 0) > 0

    def new_messages(self) -> list[str]:
        """Return the lines that shoal has printed on the console since the previous call.

        Raises Failure if the emulator has exited.
        """
        if self._process.poll() is not None:
            last = self.console.read_text(errors="replace").strip().splitlines()[-2:]
            raise Failure(f"the emulator has ended: {' '.join(last)} (see {self.console})")
        with self.console.open("rb") as console:
            console.seek(self._read_bytes)
            lines, end, _ = console.read().rpartition(b"\n")
        self._read_bytes += len(lines + end)
        text = lines.decode(errors="replace")
        return [line.removeprefix("shoal: ") for line in text.splitlines() if line.startswith("shoal: ")]
