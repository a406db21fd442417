"""Selects the files that hamgr may write on a node where the old installation still serves users.

The *old installation* is the application as it ran before hamgr, which `hamgr app adopt` takes
over.
"""

import os
from collections.abc import Container, Mapping

from hamgr.app.node import caches
from hamgr.app.node.generated import UNITS, GeneratedFile
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import CUTOVER_STAGES


def beside_old_installation(
    app: Application, files: Mapping[str, GeneratedFile], own: Container[str]
) -> dict[str, GeneratedFile]:
    """Return the generated `files` that can be written without disturbing the old installation.

    `own` has the paths of the files that hamgr has written before.

    In a one-node cluster, hamgr tests its own units on the same machine as the old installation.
    Both expect their settings files at the same paths. hamgr therefore writes its settings files
    elsewhere, and bind-mounts them to those paths inside its units. The old installation's caches
    are read-only inside these units.
    """
    prefix = f"{app.directory}/"
    kept = {path: file for path, file in files.items() if file.is_copy or path.startswith(prefix)}
    if not app.is_tried_in_place:
        return kept
    settings = [f"ReadOnlyPaths=-{path}\n" for path in caches.outer_links(app)]
    outer = sorted(files.keys() & app.templates.keys() - kept.keys())
    # Omit the settings files outside hamgr's directory until the adoption reaches CUTOVER_STAGES.
    # These files name a database login that hamgr has not created before then.
    for number, path in enumerate(outer if app.state.stage in CUTOVER_STAGES else ()):
        if path in own or not os.path.lexists(path):
            kept[path] = files[path]
        else:
            kept[f"{prefix}trial.{number}"] = files[path]
            settings.append(f"BindReadOnlyPaths={prefix}trial.{number}:{path}\n")
    if app.profile.single_server:
        path = f"{UNITS}/{caches.unit_name(app)}"
        kept[path] = files[path]
    for unit in app.units.values():
        file = files[f"{UNITS}/{unit}"]
        if outer or settings:
            lines = (file.text, *settings, "[Unit]\nAssertPathExists=\n")
            file = file._replace(text="".join(lines))
        kept[f"{UNITS}/{unit}"] = file
    return kept
