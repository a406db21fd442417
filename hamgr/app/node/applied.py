"""Finds an application's configuration and shared files on this node."""

from contextlib import suppress
from pathlib import Path

from hamgr.adapters.store import StoredConfiguration, load_configuration
from hamgr.admin.provision import files
from hamgr.app.secrets import AppError, AppSecrets, secrets_key, unseal
from hamgr.config.apps.application import NEXT_REVISION, Application
from hamgr.config.load import parse
from hamgr.config.schema import Config
from hamgr.files import is_mount_point
from hamgr.waiting import wait_while

RUN_DIR = Path("/run/hamgr")
STATE_DIR = Path(files.APPLIED).parent
MOUNT_WAIT_S = 180


def current_configuration(state_dir: Path) -> tuple[Config, bool]:
    """Return this node's newest configuration, and whether it is the only revision in use.

    The second value is false while the agent may still use an earlier revision, and before any
    revision has been stored. Raises AppError.
    """
    try:
        saved = load_configuration(state_dir)
        with suppress(FileNotFoundError):
            saved = StoredConfiguration(0, NEXT_REVISION.read_text(), (saved.document,))
        text = saved.document or Path(files.CONFIG).read_text()
    except OSError as error:
        raise AppError(f"cannot read the configuration: {error}") from None
    if (config := parse(text, placeholders=True).config) is None:
        raise AppError("the configuration is invalid", "run `hamgr config check`")
    return config, bool(saved.revision) and not saved.former


def read_application(name: str) -> tuple[Config, Application, AppSecrets]:
    """Return this node's configuration, the application `name` and its secrets. Raises AppError."""
    config, _ = current_configuration(STATE_DIR)
    if (app := config.applications.get(name)) is None:
        raise AppError(f"this node has no application {name}", "see `hamgr status`")
    return config, app, unseal(app.state.secrets, secrets_key(config), name)


def await_mount(app: Application) -> None:
    """Wait until the application's shared files are mounted, or raise AppError on a timeout.

    The wait is needed because, after a reboot, a job can start before the mount exists.
    """
    if not app.profile.directory:
        return
    if wait_while(lambda: not is_mount_point(app.files), MOUNT_WAIT_S):
        raise AppError(f"{app.files} is not mounted", "see `hamgr status`")
