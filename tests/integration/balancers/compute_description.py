"""Compares calls with Google's description of the Compute Engine API, which its client includes.

The description has paths, parameters, field names, types and enumerations. It has neither the
service's behaviour nor the bodies of HTTP errors.
"""

import json
import re
from collections.abc import Iterator
from functools import cache
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from googleapiclient.discovery_cache import get_static_doc

Schema = dict[str, Any]
_TYPES = {"object": dict, "array": list, "string": str, "integer": int, "boolean": bool}


@cache
def _description() -> Schema:
    return dict(json.loads(get_static_doc("compute", "v1")))


def deviations(verb: str, url: str, body: object, status: int, answer: object) -> Iterator[str]:
    """Yield what the description does not allow in a request, and in a successful answer."""
    parts = urlsplit(url)
    found = _find_method(verb, parts.path)
    if found is None:
        yield f"{verb} {parts.path} is not a method"
        return
    method, arguments = found
    name = method["id"]
    arguments = arguments | dict(parse_qsl(parts.query))
    parameters = _description()["parameters"] | method["parameters"]
    yield from _compare(arguments, {"type": "object", "properties": parameters}, name)
    yield from _compare(body, method.get("request", {"type": "object"}), f"{name}.request")
    if status == 200:
        yield from _compare(answer, method["response"], f"{name}.response")


@cache
def _find_method(verb: str, path: str) -> tuple[Schema, dict[str, str]] | None:
    for resource in _description()["resources"].values():
        for method in resource["methods"].values():
            template = _description()["basePath"] + method["path"]
            if method["httpMethod"] != verb or template.count("/") != path.count("/"):
                continue
            pairs = list(zip(template.split("/"), path.split("/"), strict=True))
            if all(part == given or part.startswith("{") for part, given in pairs):
                return method, {part.strip("{}"): given for part, given in pairs if part != given}
    return None


def _compare(value: Any, schema: Schema, place: str) -> Iterator[str]:
    if "$ref" in schema:
        schema = _description()["schemas"][schema["$ref"]]
    if type(value) is not _TYPES[schema["type"]]:
        yield f"{place}: {value!r} is not of the type {schema['type']}"
    elif isinstance(value, dict):
        for key, each in value.items():
            if field := schema.get("properties", {}).get(key, schema.get("additionalProperties")):
                yield from _compare(each, field, f"{place}.{key}")
            else:
                yield f"{place} has no field {key}"
    elif isinstance(value, list):
        for each in value:
            yield from _compare(each, schema["items"], place)
    elif value not in schema.get("enum", [value]):
        yield f"{place}: {value!r} is not one of {schema['enum']}"
    elif "pattern" in schema and not re.fullmatch(schema["pattern"], str(value)):
        yield f"{place}: {value!r} does not match {schema['pattern']}"
