"""Lays out a page of the manual for a terminal. This module does no I/O.

Rich can show Markdown too, but it wraps and pads code, which then cannot be pasted, and cuts the cells of wide tables.
"""

from __future__ import annotations

import posixpath
import textwrap
from dataclasses import dataclass

from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode

from shoal_host.manual.pages import CHANGELOG, Page


def plain_text(page: Page, width: int) -> str:
    """Return the page with its prose wrapped at `width` columns. Lines of code stay whole."""
    tree = SyntaxTreeNode(MarkdownIt("commonmark").enable("table").parse(page.text))
    folder = "" if page.name == CHANGELOG else f"docs/{posixpath.dirname(page.name)}"
    return _Layout(folder).blocks(tree, width)


@dataclass
class _Layout:
    folder: str
    """The page's folder in the repository, to which its links are relative."""

    def blocks(self, parent: SyntaxTreeNode, width: int) -> str:
        # The only HTML in the manual is in the comments around generated parts.
        return "\n\n".join(self._block(node, width) for node in parent.children if node.type != "html_block")

    def _block(self, node: SyntaxTreeNode, width: int) -> str:
        match node.type:
            case "heading":
                title = self._inline(node)
                rule = "=" if node.tag == "h1" else "-"
                return f"{title}\n{rule * min(len(title), width)}"
            case "fence" | "code_block":
                # Code is not indented, because a pasted program or here-document would then fail.
                return f"```\n{node.content}```"
            case "bullet_list":
                return "\n".join(self._item("- ", item, width) for item in node.children)
            case "ordered_list":
                numbered = enumerate(node.children, int(node.attrs.get("start", 1)))
                return "\n".join(self._item(f"{number}. ", item, width) for number, item in numbered)
            case "table":
                rows = [row for part in node.children for row in part.children]
                return _table([[self._inline(cell) for cell in row.children] for row in rows], width)
            case _:
                return _wrapped(self._inline(node), width)

    def _item(self, bullet: str, item: SyntaxTreeNode, width: int) -> str:
        text = self.blocks(item, width - len(bullet))
        return bullet + textwrap.indent(text, " " * len(bullet)).lstrip()

    def _inline(self, node: SyntaxTreeNode) -> str:
        text = "".join(map(self._inline, node.children))
        match node.type:
            case "code_inline":
                return f"`{node.content}`"
            case "softbreak" | "hardbreak":
                return " "
            case "image":
                return f"[Picture: {text}]"
            case "link":
                target = self._target(str(node.attrs["href"]))
                return text if target in ("", text) else f"{text} [{target}]"
            case "text" | "html_inline":
                return node.content
            case _:
                return text

    def _target(self, href: str) -> str:
        """Return a URL, the name of a page, or a path in the repository. It is empty for a link within the page."""
        if "://" in href:
            return href
        if href.startswith("#"):
            return ""
        path = posixpath.normpath(posixpath.join(self.folder, href.partition("#")[0]))
        if path == "CHANGELOG.md":
            return CHANGELOG
        return path.removeprefix("docs/").removesuffix(".md") if path.startswith("docs/") else path


def _table(rows: list[list[str]], width: int) -> str:
    """Align the columns if they fit. Otherwise give each row a paragraph, with a line for each cell."""
    head, *body = rows
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rule = ["-" * each for each in widths]
    if len("  ".join(rule)) <= width:
        return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in (head, rule, *body))
    paragraphs = []
    for row in body:
        cells = [f"{name}: {cell}" if name else cell for name, cell in zip(head, row, strict=True) if cell]
        paragraphs.append("\n".join(_wrapped(cell, width, indent="    ") for cell in cells))
    return "\n\n".join(paragraphs)


def _wrapped(text: str, width: int, indent: str = "") -> str:
    # An option, a path or a URL must not be split.
    return textwrap.fill(
        text, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
