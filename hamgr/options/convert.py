"""Conversion of parsed TOML to typed structs, with all errors reported at once.

msgspec's decoder stops at the first error. This converter records each invalid value and
substitutes its default, or an empty value, so that the rest of the file can still be checked.

A struct with the class variable SHORTHAND can also be written as a single value. SHORTHAND names
the field that receives that value.

A struct with the class variable INLINE has a field of that name whose keys are written in the
struct's own table. Its class method `inline_type(table, path, issues)` returns the struct type of
that field, a finished value for it, or None after reporting an error. In the last case the field is
None. The struct type may be third-party code, so an exception while building it is passed to the
class method `inline_failed(table, path, issues, error)`.
"""

import json
import re
from collections.abc import Callable
from functools import cache
from types import NoneType
from typing import Annotated, Any, Final, TypeVar, get_args, get_origin, get_type_hints

from msgspec import NODEFAULT, Meta, Struct
from msgspec.structs import FieldInfo, fields

from hamgr.model.spec import FORBIDDEN, MANDATORY
from hamgr.options import schedule, values
from hamgr.options.constraints import constraints, declared
from hamgr.options.issues import Issues, KeyPath, closest_match, dotted

REJECTED: Final = object()
S = TypeVar("S", bound=Struct)


def convert(kind: type[S], table: dict[str, Any], issues: Issues, path: KeyPath = ()) -> S | None:
    """Build a struct of type `kind` from the TOML table at `path`, recording errors in `issues`.

    Returns None if a required value is invalid and has no empty substitute.
    """
    struct = _convert(kind, table, path, issues)
    return struct if isinstance(struct, kind) else None


def natural_sort_key(name: str) -> list[tuple[int, str]]:
    """Return a sort key that compares embedded numbers by value, so that n2 sorts before n10."""
    return [
        (len(part.lstrip("0")), part.lstrip("0")) if part.isdecimal() else (0, part)
        for part in re.split(r"(\d+)", name)
        if part
    ]


def _convert(kind: Any, raw: object, path: KeyPath, issues: Issues) -> Any:
    kind = _bare(kind)
    if kind in _LEAVES:
        return _leaf(_LEAVES[kind], raw, path, issues)
    if hasattr(kind, "SHORTHAND") and not isinstance(raw, dict):
        value = _convert(get_type_hints(kind)[kind.SHORTHAND], raw, path, issues)
        return value if value is REJECTED else kind(**{kind.SHORTHAND: value})
    if get_origin(kind) is tuple:
        return _list(get_args(kind)[0], raw, path, issues)
    if not isinstance(raw, dict):
        issues.reject(path, f"must be a table; write {_as_table(path)}")
        return REJECTED
    if get_origin(kind) is dict:
        return _named(get_args(kind)[1], raw, path, issues)
    return _struct(kind, raw, path, issues)


def _leaf(parse: Callable[[object], Any], raw: object, path: KeyPath, issues: Issues) -> Any:
    try:
        return parse(raw)
    except ValueError as error:
        issues.reject(path, str(error))
        return REJECTED


def _list(kind: Any, raw: object, path: KeyPath, issues: Issues) -> Any:
    if not isinstance(raw, list):
        tables = _is_struct(kind) and kind not in _LEAVES and not hasattr(kind, "SHORTHAND")
        write = f"[[{dotted(path)}]], with two brackets" if tables else _as_list(path, raw)
        issues.reject(path, f"must be a list; write {write}")
        return REJECTED
    items = {
        index: _convert(kind, element, (*path, index), issues) for index, element in enumerate(raw)
    }
    valid = {index: item for index, item in items.items() if item is not REJECTED}
    issues.record_indexes(path, valid)
    return tuple(valid.values())


def _named(kind: Any, raw: dict[str, Any], path: KeyPath, issues: Issues) -> dict[str, Any]:
    items = {
        name: _convert(kind, raw[name], (*path, name), issues)
        for name in sorted(raw, key=natural_sort_key)
    }
    return {name: item for name, item in items.items() if item is not REJECTED}


def _struct(kind: type[Struct], raw: dict[str, Any], path: KeyPath, issues: Issues) -> Any:
    if hasattr(kind, "INLINE"):
        return _struct_with_inline(kind, raw, path, issues)
    raw = _known_keys(raw, list(kind.__struct_encode_fields__), path, issues)
    given = _fields(kind, raw, path, issues)
    return REJECTED if REJECTED in given.values() else kind(**given)


def _struct_with_inline(kind: Any, raw: dict[str, Any], path: KeyPath, issues: Issues) -> Any:
    own_keys = [key for key in kind.__struct_encode_fields__ if key != kind.INLINE]
    inline = kind.inline_type(raw, path, issues)
    if inline is None or isinstance(inline, Struct):
        given = _fields(kind, raw, path, issues)
        return REJECTED if REJECTED in given.values() else kind(**given, **{kind.INLINE: inline})
    raw = {key: value for key, value in raw.items() if not issues.rejected((*path, key))}
    raw = _known_keys(raw, [*own_keys, *inline.__struct_encode_fields__], path, issues)
    given = _fields(kind, raw, path, issues)
    try:
        inlined = _fields(inline, raw, path, issues)
        if REJECTED in (*given.values(), *inlined.values()):
            return REJECTED
        value = inline(**inlined)
    except Exception as error:
        kind.inline_failed(raw, path, issues, error)
        return REJECTED
    return kind(**given, **{kind.INLINE: value})


def _fields(kind: Any, raw: dict[str, Any], path: KeyPath, issues: Issues) -> dict[str, Any]:
    """Convert all fields of a struct except its INLINE field. Return their values by name."""
    return {
        info.name: _field(info, hint, raw, path, issues)
        for info, hint in _typed_fields(kind)
        if info.name != getattr(kind, "INLINE", None)
    }


@cache
def _typed_fields(kind: Any) -> list[tuple[FieldInfo, Any]]:
    """Return the fields of a struct with their annotations, which are slow to evaluate."""
    hints = get_type_hints(kind, include_extras=True)
    return [(info, hints[info.name]) for info in fields(kind)]


def _field(info: FieldInfo, kind: Any, raw: dict[str, Any], path: KeyPath, issues: Issues) -> Any:
    """Return the value of a field, or a substitute if the value is missing or invalid."""
    bare = _bare(kind)
    here = (*path, info.encode_name)
    if info.encode_name in raw:
        value = _convert(kind, raw[info.encode_name], here, issues)
        if value is not REJECTED and value != info.default:
            for constraint in constraints(kind):
                if not constraint.admits(value):
                    issues.reject(here, constraint.error(value))
    elif info.required and not _is_struct(bare):
        example = next((meta.examples[0] for meta in declared(kind, Meta) if meta.examples), "...")
        issues.reject(here, f"is missing; write {info.encode_name} = {example}")
        value = REJECTED
    elif info.required:
        value = _convert(kind, {}, here, issues)
    else:
        return _default(info)
    if value is not REJECTED:
        return value
    return _EMPTY.get(get_origin(bare) or bare, REJECTED) if info.required else _default(info)


def _default(info: FieldInfo) -> Any:
    return info.default if info.default is not NODEFAULT else info.default_factory()


def _known_keys(
    raw: dict[str, Any], known: list[str], path: KeyPath, issues: Issues
) -> dict[str, Any]:
    """Reject unknown keys. The value of a misspelled key is checked under the suggested key."""
    valid = {key: value for key, value in raw.items() if key in known}
    for key in [key for key in raw if key not in known]:
        suggestion = closest_match(key, known)
        hint = (
            f'did you mean "{suggestion}"?' if suggestion else f"valid keys are {', '.join(known)}"
        )
        issues.reject((*path, key), f"unknown key; {hint}")
        if suggestion:
            valid.setdefault(suggestion, raw[key])
    return valid


def _bare(kind: Any) -> Any:
    """Strip Annotated and None from a type, however they are nested."""
    if kind in _LEAVES:
        return kind
    if get_origin(kind) is Annotated or NoneType in get_args(kind):
        return _bare(next(element for element in get_args(kind) if element is not NoneType))
    return kind


def _as_list(path: KeyPath, raw: object) -> str:
    """Return the TOML list that a single value should have been, for an error message."""
    items = re.findall(r"[^\s,]+", raw) if isinstance(raw, str) else []
    return f"{path[-1]} = [{', '.join(map(json.dumps, items)) or '...'}]"


def _as_table(path: KeyPath) -> str:
    """Return the TOML syntax for a table at `path`, for an error message."""
    if isinstance(path[-1], int):
        return f"[[{dotted(path[:-1])}]] and its keys below it"
    if any(isinstance(step, int) for step in path):
        return f"{path[-1]} = {{ ... }} with its keys in it"
    return f"[{dotted(path)}] and its keys below it"


def _is_struct(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, Struct)


def _text(raw: object) -> str:
    if not isinstance(raw, str):
        raise ValueError(f'{raw!r} is not a string; write it in quotes: "{raw}"')
    return raw


def _flag(raw: object) -> bool:
    if not isinstance(raw, bool):
        raise ValueError(f"{raw!r} is not a boolean; write true or false, without quotes")
    return raw


def _number(raw: object) -> int:
    if not isinstance(raw, int) or isinstance(raw, bool):
        raise ValueError(f"{raw!r} is not an integer; write a whole number, without quotes")
    return raw


def _scalar(raw: object) -> values.Scalar:
    if not isinstance(raw, str | int | float):
        raise ValueError(f"{raw!r} is not a single value; write a string, a number or a boolean")
    return raw


def _preference(raw: object) -> int:
    if raw == "never":
        return FORBIDDEN
    if not isinstance(raw, int) or isinstance(raw, bool) or abs(raw) >= MANDATORY:
        raise ValueError(
            f'{raw!r} is not a valid score; write an integer from -999999 to 999999, or "never"'
        )
    return raw


_LEAVES: dict[Any, Callable[[object], Any]] = {
    str: _text,
    bool: _flag,
    int: _number,
    values.Scalar: _scalar,
    values.LinkName: values.LinkName.parse,
    values.Network: values.parse_network,
    values.Selector: values.parse_network,
    values.HostAddress: values.parse_host,
    values.MacAddress: values.parse_mac,
    values.Preference: _preference,
    values.TimeSpan: values.TimeSpan.parse,
    values.LongTimeSpan: values.LongTimeSpan.parse,
    values.Plugs: values.Plugs.parse,
    values.Command: values.Command.parse,
    values.ZooKeeperAddress: values.ZooKeeperAddress.parse,
    values.Address: values.parse_address,
    values.Interface: values.parse_interface,
    schedule.Schedule: schedule.parse_schedule,
    schedule.TimeZone: schedule.parse_time_zone,
    schedule.Window: schedule.parse_window,
}
_EMPTY: dict[Any, Any] = {
    str: "",
    tuple: (),
    values.Command: values.Command(),
    values.Plugs: values.Plugs(),
}
