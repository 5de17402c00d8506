"""Tests for the HTTP requests that send alarm notifications to chat services such as Slack."""

from __future__ import annotations

import pytest

from shoal.features.alarms.notify.chat_services import compose
from shoal.features.alarms.views import Notification

DISCORD = "https://discord.com/api/webhooks/1/key"
NTFY = "https://x.test/topic?tpl=1&m={{.text}}"
SLACK = "https://hooks.slack.com/services/T1/B2/key"
TELEGRAM = "https://api.telegram.org/bot1:key/sendMessage?chat_id=-5"


def note(text):
    return Notification("id", "firing", "oven", "31", "2027-01-01T00:00:00Z", "main", "hot", "Fires.", text)


@pytest.mark.parametrize(
    "url",
    ["https://x.test/hook", "https://x.test/api/webhook/1", "https://hooks.slack.com/triggers/T1/2/key"],
)
def test_a_plain_webhook_gets_exactly_the_notification(url):
    notification = note("<*>" * 1000)
    assert compose(url, notification, " (at 08:00 UTC)")[:2] == (url, notification.body())


@pytest.mark.parametrize("url", [DISCORD, SLACK, TELEGRAM])
def test_a_receiver_with_the_path_of_a_service_keeps_its_url_and_all_fields(url):
    url = f"http://x.test/{url.split('/', 3)[3]}"
    post = compose(url, note("hot"))
    assert post.url == url
    assert post.body.items() > note("hot").body().items()


def test_discord_mentions_nobody_and_shows_markup_as_text():
    body = compose(DISCORD, note(r"[firing] @everyone <@1> a_b_c *d* [e](f) aa:ab:cd \ 12:30")).body
    assert body["content"] == r"[firing] @everyone \<@1> a\_b\_c \*d\* [e]\(f) aa\:ab:cd \\ 12:30"
    assert body["allowed_mentions"] == {"parse": []}


@pytest.mark.parametrize(
    ("end", "query"), [("", "wait=true"), ("/slack", "wait=true"), ("?thread_id=7", "thread_id=7&wait=true")]
)
def test_discord_is_asked_to_confirm_the_message(end, query):
    assert compose(DISCORD + end, note("hot")).url == f"{DISCORD}?{query}"


@pytest.mark.parametrize("filler", "*🔥")
@pytest.mark.parametrize(("url", "field"), [(DISCORD, "content"), (TELEGRAM, "text"), (NTFY, "text")])
def test_a_long_text_keeps_its_start_and_its_value(url, field, filler):
    text = compose(url, note(f"hot: {filler * 5000} is 31")).body[field]
    assert len(text.encode("utf-16-le")) // 2 <= 2000
    assert (text[:4], text[-5:]) == ("hot:", "is 31")


def test_slack_mentions_nobody_and_shows_markup_as_text():
    body = compose(SLACK, note('<!channel> & "a"')).body
    assert (body["text"], body["mrkdwn"]) == ('&lt;!channel&gt; &amp; "a"', False)


def test_telegram_makes_no_mention_command_or_link():
    body = compose(TELEGRAM, note("🔥 @ada /stop x.org is 31.55")).body
    assert [(each["offset"], each["length"]) for each in body["entities"]] == [(3, 4), (8, 5), (14, 5)]


def test_google_chat_gets_only_the_text():
    body = compose("https://chat.googleapis.com/v1/spaces/a/messages?key=b", note("<users/all>")).body
    assert body == {"text": "<\N{ZERO WIDTH SPACE}users/all>"}


def test_ntfy_shows_the_text_unless_the_url_has_its_own_template():
    assert compose("https://ntfy.sh/a?priority=high", note("hot")).headers["X-Message"] == "{{.text}}"
    assert not compose("https://ntfy.sh/a?tpl=1&m={{.message}}", note("hot")).headers


@pytest.mark.parametrize(
    ("query", "headers"),
    [
        ("", {"X-Template": "yes", "X-Message": "{{.text}} (late)"}),
        ("?up=0", {"X-Template": "yes", "X-Message": "{{.text}} (late)"}),
        ("?tpl=1&title={{.alarm}}", {"X-Message": "{{.text}} (late)"}),
        ("?m={{.message}}", {"X-Template": "yes"}),
        ("?template=yes&message=hot", {}),
        ("?up=1", {}),
        ("?p=5&unifiedpush=true", {}),
    ],
)
def test_any_host_may_be_ntfy_and_no_header_overrides_the_url(query, headers):
    assert compose(f"http://nas.test/a{query}", note("hot"), " (late)").headers == headers
