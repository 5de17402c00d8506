"""Decides what the owner should do to get damaged or missing data back. This module does no I/O.

The way that loses least comes first. A command stands in backticks or on an indented line, and runs as it is, apart
from words in capitals.
"""

# The advice depends on the node's `Setup`. Its `role` is `single`, `member` (another member has the events too),
# `witness`, or `cache` (the log is in JetStream). Its `installation` is `plain`, `embedded` in a program, a `service`
# of systemd, or a shoal `card`.

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath
from shlex import quote
from typing import Final

from shoal.base.findings import command
from shoal.observe.incidents import (
    BackupsDamaged,
    BackupsForked,
    ClusterLeft,
    Damaged,
    DataLost,
    Disputed,
    ForkRestored,
    Incident,
    LeftFolder,
    MembersForked,
    Salvaged,
    SalvageRequested,
    Setup,
    WentBack,
)

_ANY_NODE: Final = Setup()
_MANUAL: Final = "See 'A disk that went back in time' in `shoal manual operate/backup`"
_REPEAT: Final = "repeat the deletes and the revocations of tokens that you have made since the image"
_FORM_CLUSTER: Final = (
    "To form the cluster again from this result, follow 'From one node to three' in "
    "`shoal manual operate/cluster`, with "
    "empty other nodes and new certificates. So copy neither of the directories member and shoal-ca"
)
_UNDO: Final = "'Undo a mistake' in `shoal manual operate/backup`"


def advise(incident: Incident, node: Setup = _ANY_NODE) -> str:
    """Return the advice as sentences, without the last full stop."""
    match incident:
        case Damaged():
            sentences = _after_damage(incident, node)
        case BackupsDamaged(paths):
            options = " ".join(f"--backup {quote(str(path))}" for path in paths)
            salvage = f"mkdir -p empty && shoal salvage --data-dir empty --to salvaged {options}"
            sentences = [f"To save what is left, run `{salvage}`"]
        case SalvageRequested():
            sentences = _before_salvage(node)
        case DataLost():
            sentences = [_fill_gaps(node)]
        case ClusterLeft():
            sentences = [*_before_salvage(node), _FORM_CLUSTER]
        case Salvaged(to):
            sentences = _after_salvage(to, node)
        case BackupsForked(folders, stores):
            sentences = _after_fork_of_backups(folders, stores, node)
        case MembersForked(urls):
            sentences = _after_fork_of_members(urls)
        case Disputed():
            sentences = [
                "Keep the data of all members",
                "Start those that are down",
                "This finding then says which side continues, and how to get the events of the other",
                _MANUAL,
            ]
        case ForkRestored(other):
            sentences = _after_restore_of_fork(quote(str(other)))
        case WentBack(later):
            sentences = [_before_going_back(later)]
    return ". ".join(sentences)


# -- damage --------------------------------------------------------------------------------------------


def _after_damage(damage: Damaged, node: Setup) -> list[str]:
    if damage.repair == "restart":
        return ["Restart the node: it then replaces the damaged files"]
    if node.role == "single":
        return [f"To save all that can be read, {_salvage(node)}"]
    better = [_from_the_others(node)]
    if damage.repair == "copy":
        better = [
            (
                "The node replaces its databases as soon as a member without damage sends a copy, so start those that "
                "are down"
            ),
            f"If that fails although the other members work, replace this member: {_replace_member(node)}",
        ]
    # A witness has no databases, so there is nothing to salvage.
    if node.role == "witness":
        return better
    return [*better, f"Only if {_all_lost(node)}, keep the others off, {_salvage(node)}"]


def _from_the_others(node: Setup) -> str:
    if node.role == "cache":
        return (
            "This directory is only a cache of a log in JetStream, so start the node with an empty data directory, "
            "which loses nothing"
        )
    return f"If the other members work, replace this member, which loses nothing: {_replace_member(node)}"


def _all_lost(node: Setup) -> str:
    return "that log is lost" if node.role == "cache" else "all other members are damaged or lost"


def _replace_member(node: Setup) -> str:
    name = quote(node.node_id)
    data_dir = quote(node.data_dir)
    add = f"`shoal cluster add {name}{' --role witness' if node.role == 'witness' else ''}`"
    invite = f"shoal cluster invite {name} --replace {name}"
    if node.installation == "card":
        return f"flash a new card with --node-id {name}, start the board, and run {add}"
    if node.role == "witness" or not (node.is_invited or node.installation == "service"):
        return (
            "stop the node, move its data aside, start it with an empty data directory and --bootstrap-expect 0, "
            f"and run {add} with another member's --url"
        )
    if node.installation == "service":
        return (
            f"run `sudo {invite}` on a working member, with --ca-dir and a copy of shoal-ca unless that is the "
            "first board, and then `sudo shoal cluster join INVITATION` here"
        )
    return (
        f"stop the node, run `{invite}` with another member's --url and with shoal-ca as --ca-dir, and then "
        f"`shoal cluster join INVITATION --data-dir {data_dir}` here"
    )


def _salvage(node: Setup) -> str:
    if node.installation == "card":
        disk = " with the backups on its disk" if node.backup_dir else ""
        alone = "" if node.role == "single" else " --alone"
        return f"run `shoal device salvage{alone}` on your computer, which makes the board run `shoal salvage`{disk}"
    salvage = f"shoal salvage --data-dir {quote(node.data_dir)} --to {quote(node.data_dir + '-salvaged')}"
    salvage += " --config CONFIG_FILE" if node.has_store_dirs else ""
    salvage += f" --backup {quote(node.backup_dir)}" if node.backup_dir else ""
    unknown = "" if node.backup_dir else ". If you have backups, add each file or directory with --backup"
    if node.installation == "service":
        return f"run `sudo systemctl stop shoald`, run `{salvage}` as root, and follow its report{unknown}"
    running = "program" if node.installation == "embedded" else "node"
    return f"stop the {running}, run `{salvage}`, and follow its report{unknown}"


def _before_salvage(node: Setup) -> list[str]:
    if node.role == "single":
        return []
    return [
        _from_the_others(node),
        f"A salvage makes a new single node, so use one only if {_all_lost(node)}",
    ]


def _fill_gaps(node: Setup) -> str:
    if node.installation == "card":
        return (
            "If other backups have what is lost, approve their disk or pass their files with --backup, and run "
            "`shoal device salvage --delete-damaged` and `shoal device salvage`"
        )
    return (
        "If other backups have what is lost, salvage again, and add them with --backup. Do that before you "
        "start the node: later you must salvage this result instead, and only events come back"
    )


def _after_salvage(to: str, node: Setup) -> list[str]:
    if node.installation == "card":  # It starts its node by itself.
        return [
            "Make a backup now, and replace the card soon, because a worn card gets worse",
            "`shoal device salvage --delete-damaged` frees the space of the damaged directory",
        ]
    start = (
        f"Start the node with `shoald --data-dir {quote(to)}`, or put the result in the former one's place"
    )
    if node.installation == "service":
        move = f"sudo mv -T --backup=numbered {quote(to)} {quote(node.data_dir)}"
        start = (
            f"Run `{move}`, which keeps the damaged directory beside it, and `sudo systemctl start shoald`"
        )
    keep = (
        "Keep the damaged directory until you have checked the result, and replace the disk that damaged it"
    )
    if node.role == "single":
        return [start, keep]
    return [f"Take the next steps only if {_all_lost(node)}", start, keep]


# -- going back in time --------------------------------------------------------------------------------


def _before_going_back(later: Path | None) -> str:
    lines = [
        (
            "Everything goes back to the time of this backup: events, and also deletes, erasures, alarms, policies and "
            "the progress of subscriptions."
        ),
        (
            "To bring back only a deleted stream, restore nothing, and run `shoal export FILE --backup BACKUPS --as-of "
            f"TIME --pattern STREAM` and `shoal import FILE --reuse-ids`. See {_UNDO}, also for a dropped store."
        ),
        (
            "Otherwise stop all writers and consumers, and start those programs only at the very end. Once the "
            "restored node is up, repeat the later deletes and erasures that you meant, which the node's log names. "
            "Consumers get the events since their former checkpoints again, unless you reset their subscriptions."
        ),
    ]
    if later is not None:
        lines += [
            "After those deletes, keep the later events with these commands:",
            f"  shoal export later.jsonl --backup {quote(str(later))}  # --pattern can leave streams out",
            "  shoal import later.jsonl --no-snapshot  # with the restored node's --url and token",
        ]
    return "\n".join(lines)


# -- forks ---------------------------------------------------------------------------------------------


def _after_fork_of_backups(folders: Sequence[LeftFolder], stores: Sequence[str], node: Setup) -> list[str]:
    # A fork has two *sides*, as after an old *image* of the disk was put back. Here one side is this node, and the
    # other is in the `folders` of backups, which have log entries that the node lacks. The longest is taken as best.
    best = max(folders, key=lambda each: each.last_index)
    original = (
        "If this card was copied and this node is the original, keep its data: stop the copy, because both use the "
        "same heartbeats and MQTT sessions, and set that up from a backup"
    )
    add_events = (
        f"run {_copy_events(_folder(best, node))}"
        f"{'. Do the same for each other folder' if folders[1:] else ''}. "
        f"Then run `shoal cluster accept {quote(node.node_id)}`, which ends this finding"
    )
    where = [
        "Commands need this node's --url and an admin token, unless they name another node or a --backup",
        _MANUAL,
    ]
    if node.installation == "embedded":
        serve = f"shoald --data-dir {quote(node.data_dir)}"
        where[0] = f"The commands need a server, so stop your program first, and run `{serve}` meanwhile"
    # `is_own` says that this node once had a folder's history. Otherwise a copy of the node may have begun that
    # history, and nothing suggests that this node has lost anything.
    if not any(each.is_own for each in folders):
        return [
            original,
            f"To add the other side's events, {add_events}",
            f"After a rollback, {_REPEAT}",
            *where,
        ]
    return [
        original,
        (
            "After an old image or a rollback, the backups are usually the better side, because only the side that you "
            "keep retains its roll-ups, alarms, deletes and subscriptions"
        ),
        *_continue_from(best, stores, node),
        *(["Add the events of the other folders as below"] if folders[1:] else []),
        f"To keep this node's data instead, and add only the events of the backups, {add_events}",
        f"Either way, {_REPEAT}",
        *where,
    ]


def _copy_events(backup: str) -> str:
    return (
        f"`shoal export missing.jsonl --backup {backup}` and `shoal import missing.jsonl`. Repeat these two with "
        "--store and another file for each further store"
    )


def _continue_from(folder: LeftFolder, stores: Sequence[str], node: Setup) -> list[str]:
    # The node's events since the fork are exported, and imported again after the restore. `shared` has the position in
    # each store up to which both sides are known to agree. `shared_by_clock` only estimates that from timestamps.
    files = {store: f"new-{store}.jsonl" for store in stores}
    exports = " and ".join(
        command(store, "export", file, "--after", str(folder.shared.get(store, 0)))
        for store, file in files.items()
    )
    imports = " and ".join(command(store, "import", file, "--no-snapshot") for store, file in files.items())
    sentences = [
        (
            f"To continue from the backups, pause whatever appends, and run `shoal backup before-restore.shoal` "
            f"and {exports}"
        )
    ]
    if not folder.shared:
        sentences.append(
            "It is not known where the sides part, so that exports all events, also those that the backups' side has "
            "removed"
        )
    if likely := [f"--after {at} for {store}" for store, at in folder.shared_by_clock.items() if at]:
        sentences.append(f"If the clock was right whenever the image ran, use {' and '.join(likely)} instead")
    if node.role == "single" and folder.members > 1:
        rejoin = _replace_member(node._replace(is_invited=True))
        sentences += [
            f"The backups are of a cluster, so if its other members work, replace this member: {rejoin}",
            f"Only if they are lost, {_restore(folder, node)}",
        ]
    else:
        sentences.append(f"Then {_restore(folder, node)}")
    return [*sentences, f"Finally run {imports}"]


def _restore(folder: LeftFolder, node: Setup) -> str:
    restore = f"shoal restore {_folder(folder, node)}"
    if node.role != "single":
        return (
            f"stop all members, run `{restore} --data-dir restored`, and form the cluster again from that node, as "
            "in 'From one node to three' in `shoal manual operate/cluster`"
        )
    if node.installation == "card":
        key = " --key-file shoal-ca/backup-key" if node.backup_key_file else ""
        return f"run `{restore} --url URL{key}` on the computer with the backups, and give the board its disk back"
    if node.installation == "service":
        key = f" --key-file {quote(node.backup_key_file)}" if node.backup_key_file else ""
        return f"run `sudo {restore} --service{key}`"
    restored = quote(f"{node.data_dir}-restored")
    names = f"--node-id {quote(node.node_id)} --cluster-id {quote(node.cluster_id)}"
    return (
        f"stop the node, run `{restore} --data-dir {restored} {names}`, give that directory new tokens if the node "
        "has any, start the node on it, and set the secrets again"
    )


def _folder(folder: LeftFolder, node: Setup) -> str:
    """Return the path under which the owner finds a folder. The disk of a card must move to a computer."""
    if node.installation == "card" and folder.path.startswith("/"):
        return f"DISK/shoal/backups/{PurePosixPath(folder.path).name}"
    return folder.path


def _after_restore_of_fork(other: str) -> list[str]:
    return [
        f"{other} has what was stored on an old image or a copy",
        "Import the files that the finding history-forked had you export",
        (
            "If you made none, or events arrived afterwards, export from there, by adding "
            f"--backup {other} to the finding's command"
        ),
    ]


def _after_fork_of_members(urls: Mapping[str, str | None]) -> list[str]:
    steps = [f"`shoal backup rescued.shoal --local --url {quote(url)}`" for url in urls.values() if url]
    rescue = ["A witness cannot give events back, so take them from your backups"]
    if steps:
        rescue = [
            (
                "These steps add only events. If that side has roll-ups, alarms or subscriptions that you need, "
                "keep it instead, as the manual describes"
            ),
            f"To get the events back, run {steps[0]}, {_copy_events('rescued.shoal')}",
            *(f"Do the same in another directory with {each}" for each in steps[1:]),
        ]
    removals = " and ".join(f"`shoal cluster remove {name}`" for name in urls)
    return [
        *rescue,
        f"Also {_REPEAT}",
        f"Then stop {' and '.join(urls)}, and run {removals}, which ends this finding",
        "Add a removed member again with an empty data directory, and in its former role",
        _MANUAL,
    ]
