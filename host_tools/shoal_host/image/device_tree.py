"""Reads and writes flattened device trees (`.dtb` files), as chapter 5 of the Devicetree Specification defines them."""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

Value = str | int | tuple[int, ...]
"""A property's value: a string, one cell of 32 bits, or several cells."""

_HEADER: Final = struct.Struct(">10I")
_MAGIC: Final = 0xD00DFEED
_BEGIN_NODE = 1
_END_NODE = 2
_PROPERTY = 3
_NOP = 4
_END = 9


@dataclass
class Node:
    """A node of a device tree."""

    properties: dict[str, bytes] = field(default_factory=dict)
    children: dict[str, Node] = field(default_factory=dict)

    def at(self, path: str) -> Node:
        """Return the node at `path` below this one. Raises KeyError."""
        node = self
        for name in filter(None, path.split("/")):
            node = node.children[name]
        return node

    def strings(self, name: str) -> list[str]:
        """Return a property as a list of strings, which is empty if the property is missing."""
        return self.properties.get(name, b"").decode().split("\0")[:-1]

    def cells(self, name: str) -> tuple[int, ...]:
        """Return a device-tree property as a tuple of 32-bit integers (cells). Raises KeyError."""
        return struct.unpack(f">{len(self.properties[name]) // 4}I", self.properties[name])

    def update(self, properties: Mapping[str, Value]) -> None:
        """Add or replace properties."""
        for name, value in properties.items():
            if isinstance(value, str):
                self.properties[name] = value.encode() + b"\0"
            else:
                self.properties[name] = _cells(*value) if isinstance(value, tuple) else _cells(value)

    def add(self, name: str, properties: Mapping[str, Value]) -> None:
        """Add a child node with these properties."""
        self.children.setdefault(name, Node()).update(properties)

    def enabled(self, path: str = "") -> Iterator[tuple[str, Node]]:
        """Yield the path and node of each descendant that is enabled and has no disabled ancestor."""
        for name, child in self.children.items():
            if child.strings("status") in ([], ["okay"]):
                yield f"{path}/{name}", child
                yield from child.enabled(f"{path}/{name}")


@dataclass
class DeviceTree:
    """A Linux device tree: its root node, and the encoded list of memory ranges that the kernel must not use."""

    root: Node
    reservations: bytes = bytes(16)

    def path(self, label: str) -> str:
        """Return the path of the node that has this label in the tree's source. Raises KeyError."""
        return self.root.at("__symbols__").properties[label][:-1].decode()

    def node(self, label: str) -> Node:
        """Return the node that has this label in the tree's source. Raises KeyError."""
        return self.root.at(self.path(label))

    def phandle(self, label: str) -> int:
        """Return the number by which properties refer to the node with this label. Raises KeyError."""
        return self.node(label).cells("phandle")[0]


def decode_tree(blob: bytes) -> DeviceTree:
    """Parse a `.dtb` file. Raises ValueError."""
    try:
        magic, size, at, strings_at, reservations_at, *_ = _HEADER.unpack_from(blob)
        if magic == _MAGIC and size <= len(blob):
            end = reservations_at
            # Each reservation is an address and a size of 8 bytes each. An entry of zeros ends the list.
            while any(struct.unpack_from(">2Q", blob, end)):
                end += 16
            return DeviceTree(_decode_nodes(blob, at, strings_at), blob[reservations_at : end + 16])
    except (struct.error, LookupError) as error:
        raise ValueError("the device tree is damaged") from error
    raise ValueError("the file is not a whole device tree")


def _decode_nodes(blob: bytes, at: int, strings_at: int) -> Node:
    # The first node only holds the tree's root, whose name is empty.
    open_nodes = [Node()]
    while (token := struct.unpack_from(">I", blob, at)[0]) != _END:
        at += 4
        if token == _BEGIN_NODE:
            name = blob[at : blob.index(0, at)]
            open_nodes.append(open_nodes[-1].children.setdefault(name.decode(), Node()))
            at += len(name) + 1
        elif token == _PROPERTY:
            size, offset = struct.unpack_from(">2I", blob, at)
            name = blob[strings_at + offset : blob.index(0, strings_at + offset)]
            open_nodes[-1].properties[name.decode()] = blob[at + 8 : at + 8 + size]
            at += 8 + size
        elif token == _END_NODE:
            open_nodes.pop()
        elif token != _NOP:
            raise ValueError(f"the device tree has the unknown token {token}")
        # Each token begins at a multiple of four bytes.
        at += -at % 4
    return open_nodes[0].children[""]


def encode_tree(tree: DeviceTree) -> bytes:
    """Return the content of a `.dtb` file."""
    strings = bytearray()

    def encode(name: str, node: Node) -> Iterator[bytes]:
        yield _cells(_BEGIN_NODE) + name.encode() + b"\0"
        for key, value in node.properties.items():
            if (entry := key.encode() + b"\0") not in strings:
                strings.extend(entry)
            yield _cells(_PROPERTY, len(value), strings.index(entry)) + value
        for child in node.children.items():
            yield from encode(*child)
        yield _cells(_END_NODE)

    nodes = b"".join(part + bytes(-len(part) % 4) for part in encode("", tree.root)) + _cells(_END)
    nodes_at = _HEADER.size + len(tree.reservations)
    strings_at = nodes_at + len(nodes)
    offsets = (strings_at + len(strings), nodes_at, strings_at, _HEADER.size)
    # The format has version 17 and is compatible with version 16. The boot CPU is number 0.
    header = _HEADER.pack(_MAGIC, *offsets, 17, 16, 0, len(strings), len(nodes))
    return header + tree.reservations + nodes + strings


def _cells(*values: int) -> bytes:
    return struct.pack(f">{len(values)}I", *values)
