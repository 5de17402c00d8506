"""`shoal manual` shows every page in a terminal, and loses none of its words."""

import json
import re

import pytest

from shoal_host.manual.pages import DIRECTORY, Page, page_names, read_page
from shoal_host.manual.plain_text import plain_text
from tests.support.fixtures.cli import run


def shown(text, width=40):
    return plain_text(Page("guide/example", text), width)


def test_all_pages_are_listed_in_reading_order():
    assert run("manual").stdout.splitlines()[1] == "start/quickstart\tQuick start"
    listed = [page["name"] for page in json.loads(run("manual", "--json").stdout)["pages"]]
    assert listed.pop() == "changelog"
    assert sorted(listed) == sorted(f"{path.parent.name}/{path.stem}" for path in DIRECTORY.glob("*/*.md"))


@pytest.mark.parametrize(
    "typed", ["operate/backup", "Backup", "docs/operate/backup.md#damaged-data", r"operate\backup"]
)
def test_a_page_is_found_as_people_name_it(typed):
    assert run("manual", typed).stdout.startswith("Backups and repair\n====")


@pytest.mark.parametrize("typed", ["changelog", "CHANGELOG.md"])
def test_the_changelog_is_a_page_that_links_to_the_others(typed):
    text = run("manual", typed).stdout
    assert text.startswith("Changelog\n====")
    assert "[operate/upgrading]" in text
    assert "[changelog]" in run("manual", "upgrading").stdout


def test_a_name_without_a_folder_means_the_guide_before_the_reference():
    page = json.loads(run("manual", "alarms", "--json").stdout)
    assert (page["name"], page["markdown"]) == read_page("guide/alarms")


@pytest.mark.parametrize(
    ("typed", "page"),
    [
        ("cluster", "operate/cluster"),
        ("backups", "reference/backups"),
        ("salvage", "reference/salvage"),
        ("monitoring", "operate/monitoring"),
        ("tokens", "reference/tokens"),
        ("security", "operate/security"),
        ("page", "guide/page"),
        ("testing", "guide/testing"),
    ],
)
def test_a_name_that_several_pages_or_a_finding_share_means_the_page_of_earlier_releases(typed, page):
    shown = json.loads(run("manual", typed, "--json").stdout)
    assert (shown["name"], shown["markdown"]) == read_page(page)


@pytest.mark.parametrize("typed", ["too-busy", "TooBusy", "shoal.errors.TooBusy", "too_busy", "too busy"])
def test_an_error_is_explained_by_its_own_section(typed):
    text = run("manual", typed).stdout
    assert text.startswith("The error too-busy\n====")
    assert "retry_after_ms" in text
    assert "[reference/configuration]" in text
    assert "disk-full" not in text


@pytest.mark.parametrize(
    ("typed", "first"),
    [("line-protocol", read_page("reference/line-protocol").title), ("disk-full", "The error disk-full")],
)
def test_a_finding_follows_the_page_or_the_error_of_its_name(typed, first):
    titles = re.findall(r"(.+)\n=+\n", run("manual", typed).stdout)
    assert titles == [first, f"The finding {typed}"]
    [finding] = json.loads(run("manual", typed, "--json").stdout)["more"]
    assert (finding["name"], finding["title"]) == (f"reference/findings#{typed}", titles[1])


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("guide/bakup", "did you mean operate/backup"),
        ("beginning-remove", "did you mean beginning-removed?"),
        ("../README", "lists all"),
        ("", "lists all"),
    ],
)
def test_an_unknown_page_is_refused_with_advice(typed, advice):
    result = run("manual", typed)
    assert (result.exit_code, result.stdout) == (4, "")
    assert advice in result.stderr


def test_links_name_pages_as_the_command_takes_them():
    text = (
        "[a](../operate/backup.md#x) [b](#here) <https://example.org> [c](../../device/main.py) ![d](d.svg)"
    )
    assert shown(text, 100) == "a [operate/backup] b https://example.org c [device/main.py] [Picture: d]"


def test_prose_is_wrapped_but_options_and_code_stay_whole():
    code = "cat <<END | shoal append kitchen measured -\n  1\nEND\n"
    text = f"3. Pass the `--max-message-bytes` option.\n\n<!-- hidden -->\n```sh title\n{code}```"
    assert shown(text, 20) == f"3. Pass the\n   `--max-message-bytes`\n   option.\n\n```\n{code}```"


def test_a_table_that_is_too_wide_becomes_a_paragraph_for_each_row():
    table = "| role | may |\n| --- | --- |\n| read | read and consume |\n| none | |"
    assert shown(table) == "role  may\n----  ----------------\nread  read and consume\nnone"
    assert shown(table, 20) == "role: read\nmay: read and\n    consume\n\nrole: none"


@pytest.mark.slow
def test_no_page_loses_a_word_in_a_narrow_terminal():
    for page in map(read_page, page_names()):
        without_markup = re.sub(r"\]\([^)]*\)|<!--.*?-->|```.*", " ", page.text)
        before, after = (
            set(re.findall("[A-Za-z]+", text)) for text in (without_markup, plain_text(page, 30))
        )
        assert before - after == set(), page.name
