"""Checks the decisions about copies for all their inputs. Each mutant must violate a property."""

import asyncio
import errno
import os
import shutil
import uuid
from contextlib import nullcontext, suppress
from itertools import combinations, product
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from hamgr.drivers.replicated_directory import (
    check,
    eviction,
    handles,
    missed_links,
    missed_names,
    unhealed_names,
)
from hamgr.drivers.replicated_directory.brick_client import BacklogEntry, Mark
from hamgr.drivers.replicated_directory.brick_format import handle_name
from hamgr.drivers.replicated_directory.brick_walk import path_of
from tests.support.mutation import mutated

pytestmark = pytest.mark.quick

HOSTS = ("n1", "n2", "n3")
VOLUME = SimpleNamespace(hosts=HOSTS, addresses=(*HOSTS, "n4"))
SUBSETS = [set(each) for size in range(4) for each in combinations(HOSTS, size)]


async def disconnects(module, victim, answers, reached):
    """Run the first round of the watch of an evicted node."""

    async def ask(volume, node, within_s):
        return module._BrickAnswer[answers[node]]

    ended = []
    module._ask_brick = ask
    module._disconnect = lambda volume, node: ended.append(node)
    module._REPEAT_S = 0
    volumes = [SimpleNamespace(addresses=()), VOLUME]
    watcher = module.EvictionWatcher(
        volume=volumes.pop, evicted=None, reached=lambda: reached, changed=None
    )
    await watcher._watch(victim)
    return bool(ended)


async def eviction_violations(module):
    found = set()
    states = product(module._BrickAnswer.__members__, repeat=4)
    for victim, state, reached in product(("n3", "n4"), states, SUBSETS):
        answers = dict(zip(VOLUME.addresses, state, strict=True))
        running = {node for node in HOSTS if answers[node] == "RUNNING"}
        if not await disconnects(module, victim, answers, reached):
            if answers[victim] == "SILENT" and len(running & reached) >= 2:
                found.add("waits needlessly")
        elif answers[victim] != "SILENT":
            found.add("cuts off a working node")
        elif victim in reached and len(running & reached) < 2:
            found.add("loses the quorum")
    return found


@pytest.mark.parametrize(
    "old, new, violations",
    [
        ("", "", set()),
        ("is _BrickAnswer.SILENT", "is not _BrickAnswer.RUNNING", {"cuts off a working node"}),
        ("not others.issubset(reached)", "False", {"loses the quorum"}),
        ("all(answer is", "any(answer is", {"loses the quorum"}),
        ("if node not in volume.hosts", "if False", {"waits needlessly"}),
    ],
)
def test_eviction_ends_only_connections_that_nobody_needs(old, new, violations):
    assert asyncio.run(eviction_violations(mutated(eviction, old, new))) == violations


def repaired(module, first, second, marked_name):
    """Return the hosts that the comparison marks after two readings of one file."""
    marked = []
    readings = [first]
    module.time = SimpleNamespace(sleep=lambda _: readings.append(second))
    module.wait_while = lambda *_: None
    comparison = object.__new__(module._CopyComparison)
    comparison._volume = SimpleNamespace(hosts=HOSTS, node="n1", arbiter="")
    comparison._roots = dict.fromkeys(HOSTS, SimpleNamespace(is_mount=lambda: True))
    comparison._is_accessible = lambda path: True
    comparison._has_marks = lambda path: path.name == marked_name
    comparison._read = lambda node, path: readings[-1][HOSTS.index(node)]
    comparison._mark = lambda node, paths: marked.append(node)
    comparison.resolve([Path("directory/file")])
    return marked


def repair_violations(module):
    contents = [module._EntryContent(1, digest) for digest in (b"a", b"b", b"c")]
    contents += (module._EntryContent(), module._EntryContent(is_readable=False))
    found = set()
    for state in product(contents, repeat=3):
        first = [*map(module._EntryReading, state)]
        majority = {each for each in state if each.is_readable and state.count(each) > 1}
        pairs = zip(HOSTS, state, strict=True)
        minority = [node for node, each in pairs if majority and each not in majority]
        if repaired(module, first, first, None) != minority:
            found.add("ignores the majority")
        if any(repaired(module, first, first, name) for name in ("file", "directory")):
            found.add("contradicts a mark")
        for index, content in product(range(3), contents):
            second = first.copy()
            second[index] = module._EntryReading(content, changed_at_ns=1)
            if repaired(module, first, second, None):
                found.add("undoes a write")
    return found


@pytest.mark.parametrize(
    "old, new, violations",
    [
        ("", "", set()),
        ("content, others)", "content, others[:1] * 2)", {"ignores the majority"}),
        ("others[0].is_readable and ", "", {"ignores the majority"}),
        ("self._difference(path) == found", "self._difference(path)", {"undoes a write"}),
        ("(path, *path.parents)", "(path,)", {"contradicts a mark"}),
    ],
)
def test_comparison_repairs_only_a_stable_minority(old, new, violations):
    assert repair_violations(mutated(check, old, new)) == violations


def name_violations(module, top):
    """Each copy has no file or one of two under a name. The local file's content is its ID."""
    identity = uuid.uuid4()
    directory = top / "brick/.glusterfs" / handle_name(identity)
    module._inode = lambda path: int(path.read_text())
    module.files = MagicMock(make_directory=lambda path: path.mkdir(parents=True))
    found = set()
    for name, own, theirs, entries in product(("a", "dirty-a"), range(3), range(3), range(2)):
        shutil.rmtree(top)
        directory.mkdir(parents=True)
        if own:
            (directory / name).write_text(str(own))
        other = MagicMock()
        other.backlog.return_value = [BacklogEntry(identity, is_directory=True, is_marked=True)]
        other.mark.return_value = Mark(metadata=1, entries=entries)
        other.entries.return_value = [(name, theirs)] if theirs else []
        module.marking = MagicMock()
        module.mark_missed_names(SimpleNamespace(node="n1", directory=top), other)
        is_index_read = entries and name == "a"
        is_listed = (top / f"indices/entry-changes/{identity}/{name}").exists()
        if module.marking.mark_all_names.called:
            if own == theirs or is_index_read:
                found.add("marks all names")
        elif own != theirs and not (is_listed and is_index_read):
            found.add("misses a name")
    return found


@pytest.mark.parametrize(
    "old, new, violations",
    [
        ("", "", set()),
        (" and _inode(directory / name) == inode", "", {"misses a name"}),
        ("names.add(name)", "pass", {"misses a name"}),
        ("not other.mark(identity, own).entries or ", "", {"misses a name"}),
        ("name.startswith(RESERVED_PREFIXES)", "False", {"misses a name"}),
        ("if not names:", "if False:", {"marks all names"}),
    ],
)
def test_returning_copy_marks_the_names_that_differ(old, new, violations, tmp_path):
    assert name_violations(mutated(missed_names, old, new), tmp_path) == violations


def search_violations(module, top):
    """The index has one name or is missing, n2 has any mark, and n3 at most one for metadata."""
    identity = uuid.uuid4()
    volume = SimpleNamespace(node="n1", hosts=HOSTS, directory=top)
    marks = {}
    module.marking = SimpleNamespace(read_mark=lambda handle, node: marks.get(node, Mark()))
    found = set()
    handle = top / "brick/.glusterfs" / handle_name(identity)
    names = (None, "a", "dirty-a", "xattrop-a")
    for name, entries, data, third, is_directory in product(names, *[range(2)] * 4):
        shutil.rmtree(top)
        handle.parent.mkdir(parents=True)
        if is_directory:
            handle.symlink_to(top)
        else:
            handle.touch()
        for path in (f"xattrop/{identity}", "xattrop/xattrop-1"):
            (top / "indices" / path).mkdir(parents=True)
        if name:
            (top / f"indices/entry-changes/{identity}/{name}").mkdir(parents=True)
        marks["n2"] = Mark(data=data, entries=entries)
        marks["n3"] = Mark(metadata=third)
        affected = module.affected_directories(volume)
        is_abandoned = data and not entries and not third
        is_unlisted = name != "a" if name else not third
        is_skipped = is_directory and (is_abandoned or (is_unlisted and entries and not data))
        if is_skipped and affected.get("n2") != [identity]:
            found.add("misses a name")
        if "n3" in affected or (affected and not entries and not data):
            found.add("marks a current copy")
        elif affected and not is_skipped:
            found.add("marks all names")
    return found


@pytest.mark.parametrize(
    "old, new, violations",
    [
        ("", "", set()),
        ('"xattrop-", ', "", {"misses a name"}),
        (', "dirty-"', "", {"misses a name"}),
        ("if mark.entries and ", "if ", {"marks a current copy"}),
        (" and not mark.data", "", {"marks all names"}),
        ("elif mark.data and not mark.entries", "elif False", {"misses a name"}),
        ("elif mark.data and ", "elif ", {"marks a current copy"}),
        ("marks[each].metadata", "False", {"marks all names"}),
        ("not os.path.exists(index)", "False", {"misses a name"}),
        ("not os.path.exists(index)", "True", {"marks all names"}),
        ("|= is_third_current and ", "|= ", {"marks all names"}),
        ("stat.S_ISLNK(status.st_mode) and ", "", {"marks all names"}),
        ("each.name.startswith(RESERVED_PREFIXES)", "True", {"marks all names"}),
    ],
)
def test_search_extends_only_the_marks_that_hide_a_name(old, new, violations, tmp_path):
    assert search_violations(mutated(unhealed_names, old, new), tmp_path) == violations


def unmarked(module, top, marked, error, is_mounted):
    """Return the names that lose their marks if the other copy answers with `error`, or 0."""
    names = []
    copy = MagicMock(is_mount=lambda: is_mounted)
    (copy / ".gfid" / "ID").lstat.side_effect = OSError(error, "") if error else None
    module.mounted = lambda *_: nullcontext(copy)
    module.client_volfile = MagicMock()
    module._has_marked_link = lambda *_: True
    module._is_marked = lambda entry, node: path_of(entry).readlink().name in marked
    module.os = SimpleNamespace(
        fstat=os.fstat,
        getxattr=lambda *_: bytes(16),
        removexattr=lambda path, _: names.append(path.readlink().name),
    )
    with suppress(OSError):
        module.unmark_missed_links(SimpleNamespace(hosts=HOSTS[:2], node="n1", directory=top))
    return names


@pytest.mark.parametrize(
    "old, new",
    [
        ("", ""),
        ("if _lacks(copy, link)", "if True"),
        ("if _is_marked(parent, node)", "if True"),
        ("copy.is_mount()", "True"),
        ("error.errno not in (errno.ENOENT, errno.ESTALE)", "False"),
        ("stat.S_ISLNK(os.fstat(entry).st_mode) and ", ""),
    ],
)
def test_only_a_missing_link_in_a_marked_directory_loses_its_mark(old, new, tmp_path):
    module = mutated(missed_links, old, new)
    (tmp_path / "brick").mkdir()
    (tmp_path / "brick/file").touch()
    (tmp_path / "brick/link").symlink_to("file")
    absent = (errno.ENOENT, errno.ESTALE)
    marks = product(("brick", ""), ("link", "file"))
    wrong = []
    for marked, error, is_mounted in product(marks, (0, errno.ENOTCONN, *absent), (False, True)):
        is_missing = marked == ("brick", "link") and error in absent and is_mounted
        if unmarked(module, tmp_path, marked, error, is_mounted) != ["link"] * is_missing:
            wrong.append((marked, error, is_mounted))
    assert bool(wrong) == bool(old), wrong


@pytest.mark.parametrize(
    "old, new",
    [
        ("", ""),
        ("ID_ATTRIBUTE in os.listxattr(entry, follow_symlinks=False)", "False"),
        (" and ID_ATTRIBUTE in os.listxattr(path_of(parent))", ""),
        ("< age_s", "< 0"),
        ("status.st_nlink == 1 and ", ""),
        ("not status.st_size", "True"),
    ],
)
def test_only_an_old_empty_file_that_never_had_an_id_is_removed(old, new, tmp_path):
    module = mutated(handles, old, new)
    with_id = set()
    module.os = SimpleNamespace(
        listxattr=lambda path, **_: [handles.ID_ATTRIBUTE] * (path.resolve() in with_id)
    )
    wrong = []
    for number, reasons in enumerate(product((False, True), repeat=5)):
        has_id, is_parent_damaged, is_new, has_handle, has_content = reasons
        file = tmp_path / str(number) / "file"
        file.parent.mkdir()
        file.write_text("x" * has_content)
        if has_handle:
            os.link(file, file.with_name(".glusterfs"))
        with_id.update([file] * has_id, [file.parent] * (not is_parent_damaged))
        module.remove_unfinished(file.parent, 3600 * is_new)
        if file.exists() != any(reasons):
            wrong.append(reasons)
    assert bool(wrong) == bool(old), wrong
