"""Merges a table of the file into the generated table of the same name."""

from dataclasses import dataclass
from typing import Any

from hamgr.options.issues import Issues, KeyPath

Table = dict[str, Any]
_REPLACED_LISTS = frozenset({"nodes", "vips", "command", "status"})
"""Each of these is one value. Any other list is extended, because an operator who adds an entry
does not see the generated ones, which close ports, admit the application or check it."""
_IDENTIFIED_BY = {"service": "name", "job": "name", "routes": "path"}
"""The lists of tables, with the key by which an entry overrides a generated one."""


@dataclass(frozen=True, kw_only=True)
class Overrides:
    """Merges the tables of one application, and directs later errors to the responsible lines."""

    issues: Issues
    origin: KeyPath
    """The place in the file that is responsible for generated values."""
    late_entries: tuple[str, ...]
    """In a generated list, the entries from one of these on follow those of the file."""

    def merged(self, generated: Any, own: Any, path: KeyPath, source: KeyPath) -> Any:
        """Return the value for `path`, given that the file has `own` at `source`.

        A value of the wrong type is returned as it is, so that the conversion reports it.
        """
        key = path[-1]
        if isinstance(generated, dict) and isinstance(own, dict):
            if key == "backup" and "repository" in own:
                return self._other_repository(own, path)
            return generated | {
                name: self.merged(generated.get(name), value, (*path, name), (*source, name))
                for name, value in own.items()
            }
        if key in _REPLACED_LISTS or not (isinstance(generated, list) and isinstance(own, list)):
            return own
        if generated and not own:
            self.issues.warn(path, "has no effect, because the generated entries stay; remove it")
        if key in _IDENTIFIED_BY:
            return self._tables(generated, own, path, source)
        return self._extended(generated, own, path, source)

    def _other_repository(self, own: Table, path: KeyPath) -> Table:
        """Inherit nothing, because the credentials of one repository do not apply to another."""
        if "encryption_key_file" not in own:
            self.issues.error(
                (*path, "repository"),
                "would get unencrypted backups, because it does not inherit the application's key; "
                "add encryption_key_file",
            )
        return own

    def _tables(
        self, generated: list[Table], own: list[Any], path: KeyPath, source: KeyPath
    ) -> list[Any]:
        if not all(isinstance(each, dict) for each in own):
            return own
        key = _IDENTIFIED_BY[str(path[-1])]
        remaining = dict(enumerate(own))
        tables: list[Table] = []
        for table in generated:
            here = (*path, len(tables))
            index = next((i for i, each in remaining.items() if each.get(key) == table[key]), None)
            if index is None:
                self.issues.origins[here] = self.origin
                tables.append(table)
            else:
                self.issues.origins[here] = (*source, index)
                tables.append(self.merged(table, remaining.pop(index), here, (*source, index)))
        for index, table in remaining.items():
            self.issues.origins[*path, len(tables)] = (*source, index)
            tables.append(table)
        return tables

    def _extended(
        self, generated: list[Any], own: list[Any], path: KeyPath, source: KeyPath
    ) -> list[Any]:
        """Put the generated entries first: in pg_hba and HAProxy, the first match decides."""
        late = (index for index, entry in enumerate(generated) if entry in self.late_entries)
        position = next(late, len(generated))
        entries = generated[:position]
        for index, entry in enumerate(own):
            if entry not in generated:
                self.issues.origins[*path, len(entries)] = (*source, index)
                entries.append(entry)
        return entries + generated[position:]
