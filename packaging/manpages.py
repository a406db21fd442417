"""Renders a manual page in man(7) format for each click command."""

import inspect
import re
from collections.abc import Iterator

import click

SECTION = 8
_FILES = {
    "/etc/hamgr/hamgr.toml": "The configuration.",
    "/var/lib/hamgr": "The state that survives a reboot, and the flight recorder.",
    "/run/hamgr": "The sockets of the agent and the deadman.",
    "/usr/share/doc/hamgr/manual": "The manual, in Markdown.",
}


def pages(main: click.Command, version: str, date: str) -> dict[str, str]:
    """Return the text of each page by file name, such as "hamgr-config-apply.8"."""
    root = click.Context(main, info_name="hamgr", **main.context_settings)
    return {
        f"{_name(context)}.{SECTION}": "\n".join(_page(context, version, date)) + "\n"
        for context in _walk(root)
    }


def _children(parent: click.Context) -> Iterator[click.Context]:
    if isinstance(group := parent.command, click.Group):
        for name in group.list_commands(parent):
            command = group.get_command(parent, name)
            if command is not None and not command.hidden:
                yield click.Context(command, info_name=name, parent=parent)


def _walk(context: click.Context) -> Iterator[click.Context]:
    yield context
    for child in _children(context):
        yield from _walk(child)


def _path(context: click.Context) -> str:
    # Context.command_path would include the arguments of the parent commands.
    return f"{_path(context.parent)} {context.info_name}" if context.parent else "hamgr"


def _name(context: click.Context) -> str:
    return _path(context).replace(" ", "-")


def _summary(context: click.Context) -> str:
    return _escape(context.command.get_short_help_str(limit=200).rstrip("."))


def _reference(context: click.Context) -> str:
    return f".BR {_escape(_name(context))} ({SECTION})"


def _page(context: click.Context, version: str, date: str) -> Iterator[str]:
    command, name = context.command, _escape(_name(context))
    yield f'.TH "{name.upper()}" {SECTION} {date} "hamgr {version}" "hamgr manual"'
    yield from (".nh", ".ad l", ".SH NAME", rf"{name} \- {_summary(context)}")
    yield from (".SH SYNOPSIS", f".B {_escape(_path(context))}")
    yield _escape(" ".join(command.collect_usage_pieces(context)))
    yield ".SH DESCRIPTION"
    yield from _paragraphs(f"{inspect.cleandoc(command.help or '')}\n\n{command.epilog or ''}")
    yield ".SH OPTIONS"
    for parameter in command.get_params(context):
        if record := parameter.get_help_record(context):
            yield from (".TP", rf"\fB{_escape(record[0])}\fR", _inline(record[1]))
    if children := list(_children(context)):
        yield ".SH COMMANDS"
        for child in children:
            yield from (".TP", _reference(child), f"{_summary(child)}.")
    if context.parent:
        yield from (".SH SEE ALSO", _reference(context.parent))
    else:
        yield ".SH FILES"
        for path, purpose in _FILES.items():
            yield from (".TP", f".I {path}", purpose)


def _paragraphs(text: str) -> Iterator[str]:
    """Yield help text as roff. Blocks that click would not rewrap keep their lines."""
    for paragraph in filter(str.strip, text.split("\n\n")):
        yield ".PP"
        if paragraph.startswith("\b"):
            yield from (".nf", *map(_escape, paragraph.splitlines()[1:]), ".fi")
        else:
            yield _inline(paragraph)


def _inline(text: str) -> str:
    return re.sub(r"`([^`]+)`", r"\\fB\1\\fR", _escape(" ".join(text.split())))


def _escape(text: str) -> str:
    """Escape one line, so that roff takes none of it for a request."""
    text = text.replace("\\", r"\e").replace("-", r"\-").replace("'", r"\(aq")
    return rf"\&{text}" if text.startswith(".") else text
