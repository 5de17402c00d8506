"""Delivers the queued notifications of one alarm. One task per target sends them in order, with retries."""

from __future__ import annotations

import asyncio
import logging
from asyncio import sleep
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NamedTuple

from shoal.base.backoff import backoff
from shoal.errors import Unavailable
from shoal.features.alarms.notify.outcome import Outcome
from shoal.features.alarms.notify.sending import NOT_RESTORED, deliver, send
from shoal.features.alarms.state import AlarmState, Notice
from shoal.features.alarms.views import AlarmTest, Notification
from shoal.outbound.urls import hide_secrets, lacks_secrets
from shoal.outbound.views import TargetResult

RETRY_FIRST_S: Final = 1.0
RETRY_MAX_S: Final = 300.0
SLOW_S: Final = 15.0

_log = logging.getLogger("shoal.alarms")


class Source(NamedTuple):
    """The alarm whose notifications an `Outbox` delivers.

    Call `changed` after modifying `state`, and `save` to persist it.
    """

    name: str
    state: AlarmState
    notification: Callable[[Notice], Notification]
    changed: Callable[[], None]
    save: Callable[[], Awaitable[None]]


class Outbox:
    """Delivers one alarm's notices to its targets. Start `run` as a task, and call `wake` after queuing a notice."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._queues = [_TargetQueue(source, index) for index in range(len(source.state.rule.notify))]
        self._testing = asyncio.Lock()

    @property
    def error(self) -> str | None:
        """The delivery errors of all targets as one string without secrets, or None if there is no error."""
        return "; ".join(f"{queue.shown}: {queue.error}" for queue in self._queues if queue.error) or None

    def wake(self) -> None:
        """Wake the delivery tasks, so that they check for new notices."""
        for queue in self._queues:
            queue.woken.set()

    async def run(self) -> None:
        """Deliver notices until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for queue in self._queues:
                tasks.create_task(queue.run())

    async def test(self, notice: Notice) -> AlarmTest:
        """Send a test notification once to each of the alarm's destinations, without storing it."""
        notification = self._source.notification(notice)
        async with self._testing:  # one test at a time, to limit the number of sender threads
            errors = await asyncio.gather(*(send(queue.url, notification) for queue in self._queues))
        return AlarmTest(
            [TargetResult(queue.shown, error) for queue, error in zip(self._queues, errors, strict=True)]
        )


class _TargetQueue:
    """The queue of undelivered notifications for one recipient URL.

    A refusal such as HTTP 400 may mean a bad notification or a wrong URL. So a refused notification is dropped only
    after a later one is accepted, which proves that the URL is right.
    """

    def __init__(self, source: Source, index: int) -> None:
        self._source = source
        self._index = index
        self.url = source.state.rule.notify[index]
        self.shown = hide_secrets(self.url)
        self.error = NOT_RESTORED if lacks_secrets(self.url) else None
        self.woken = asyncio.Event()
        # The result of the last send attempt for each notification that is still queued, by its id.
        self._outcomes: dict[str, Outcome] = {}
        self._failures = 0

    async def run(self) -> None:
        while True:
            self.woken.clear()
            if not self._waiting():
                await self.woken.wait()
                continue
            outcome = await self._deliver_waiting()
            if outcome.error not in {None, self.error}:
                retrying = "" if outcome.status == "delivered" else ", and keeps trying"
                name = self._source.name
                _log.warning("alarm %r cannot notify %s%s: %s", name, self.shown, retrying, outcome.error)
            self.error = outcome.error
            if outcome.status != "delivered":
                await self._pause(outcome)

    def _waiting(self) -> list[Notice]:
        return self._source.state.waiting_for(self._index)

    async def _pause(self, outcome: Outcome) -> None:
        self._failures += 1
        pause_s = backoff(self._failures, RETRY_FIRST_S, RETRY_MAX_S)
        if outcome.status == "failed":
            await sleep(max(pause_s, outcome.retry_after_s))
        else:  # The recipient's server is reachable, so retry early if a new notification is queued.
            with suppress(TimeoutError):
                await asyncio.wait_for(self.woken.wait(), pause_s)

    async def _deliver_waiting(self) -> Outcome:
        """Send the oldest queued notification, and any others that have not been attempted yet.

        Return the delivery status to show for this recipient.
        """
        notices = self._waiting()
        self._outcomes = {each.id: self._outcomes[each.id] for each in notices if each.id in self._outcomes}
        try:
            # Save the notices before sending them. Otherwise the next leader could send one again with a new id.
            await self._source.save()
        except Unavailable as error:
            return Outcome("failed", f"the notification cannot be stored: {error}")
        loss = None
        for notice in notices:
            former, waiting = self._outcomes.get(notice.id), self._waiting()
            if notice not in waiting or (former and (former.status == "delivered" or notice != waiting[0])):
                continue
            reached = former.reached if former else frozenset()
            outcome = await self._deliver(notice, reached)
            if outcome.status == "failed":
                return outcome
            if outcome.status == "delivered":
                self._failures = 0
            self._outcomes[notice.id] = outcome._replace(reached=reached | outcome.reached)
            loss = self._remove_finished() or loss
        # If this save fails, the alarm's evaluation task retries it and reports the error.
        with suppress(Unavailable):
            await self._source.save()
        unfinished = (self._outcomes[each.id] for each in self._waiting() if each.id in self._outcomes)
        return next(unfinished, Outcome("delivered", loss))

    async def _deliver(self, notice: Notice, reached: frozenset[str]) -> Outcome:
        def report_delay() -> None:  # an attempt can take minutes, so tell the user before it ends
            self.error = self.error or "the server is slow to respond, and the attempt continues"

        timer = asyncio.get_running_loop().call_later(SLOW_S, report_delay)
        try:
            return await deliver(self.url, self._source.notification(notice), reached)
        finally:
            timer.cancel()

    def _remove_finished(self) -> str | None:
        """Remove notifications from the front of the queue, until one is found that must still be sent.

        Return an error message if a notification was dropped without being delivered, or if the mail server refused a
        recipient.
        """
        loss = None
        for notice in self._waiting():
            outcome = self._outcomes.get(notice.id)
            if outcome is None or outcome.status == "partial":
                break
            if outcome.status == "refused":
                if all(each.status == "refused" for each in self._outcomes.values()):
                    break
                text = self._source.notification(notice).text
                _log.warning("%s refuses this notification, so it is skipped: %s", self.shown, text)
                loss = f"the notification of {notice.time} was skipped: {outcome.error}"
            else:
                loss = loss or outcome.error
            del self._outcomes[notice.id]
            self._source.state.delivered(self._index, notice)
            self._source.changed()
        return loss
