"""The format of a profile, and its files. The manual's reference is generated from the structs."""

import re
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Annotated, ClassVar

from msgspec import Meta, Struct, field

from hamgr.config.apps.table import PLAIN_PATH, POOLING, POSTGRESQL, SESSION_POOLING
from hamgr.model.types import SECOND
from hamgr.options.constraints import POSITIVE, UNPRIVILEGED_PORT, OneOf, Pattern, Range
from hamgr.options.issues import closest_match
from hamgr.options.permissions import unsafe_path
from hamgr.options.schedule import Schedule
from hamgr.options.values import LongTimeSpan, Scalar, TimeSpan

SHIPPED = Path(__file__).parents[2] / "app/profiles"
MAIN_FILE = "profile.toml"
MAIN_SERVER = "web"
WORKERS = "workers"
"""The setting for the number of a server's processes. Every profile that uses Apache has it."""
MODULES_ID = "modules_id"
"""The setting with the hash of the modules from `hamgr app upgrade --modules`, or ""."""
SESSIONS = "sessions"
"""The shared directory in which PHP keeps its sessions, if the profile has it."""
# The formats of an application's own options.
ENVIRONMENT = "environment"
INI = "ini"
PHP = "php"
PYTHON = "python"

VARIABLE = re.compile(r"\{\{ *([\w.-]+) *\}\}")
_URL_PATH = Pattern(r"/[!-~]*", 'a path such as "/health"')
_CACHE_PATH = Pattern(r"/?\w[\w.@+-]*(/\.?\w[\w.@+-]*)+", 'a plain path such as "data/cache"')


class HttpEvidence(Struct, frozen=True, kw_only=True):
    """A request and its expected response. A string is short for a table with only `path`."""

    SHORTHAND: ClassVar[str] = "path"

    path: Annotated[str, Meta(examples=['"/health"']), _URL_PATH]
    """Path to request with GET. Redirects are not followed."""
    status: tuple[int, ...] = ()
    """Accepted status codes. The default is 200 to 299."""
    body: str = ""
    """Regular expression that must occur in the body."""


class ProfileDatabase(Struct, frozen=True, kw_only=True):
    """What the application needs from its database."""

    products: tuple[str, ...] = (POSTGRESQL,)
    """The supported databases among `"postgresql"` and `"mariadb"`, the preferred one first."""
    encoding: Annotated[str, Pattern(r"\w+", "the name of an encoding")] = ""
    """The default is `UTF8`, or `utf8mb4` for MariaDB."""
    collation: Annotated[str, Pattern(r"[\w.@-]+", "the name of a collation")] = ""
    """The default is `C.UTF-8`, or MariaDB's default for the encoding."""
    extensions: tuple[str, ...] = ()
    """PostgreSQL extensions that hamgr creates in a new database."""
    pooling: Annotated[str, POOLING] = SESSION_POOLING
    """How PgBouncer pools the application's database. With `"session"`, all of PostgreSQL's
    features work, but a planned move of the primary closes the connections. `"transaction"` keeps
    them open, but `LISTEN`, `SET`, advisory locks and temporary tables must not outlast a
    transaction."""
    session_databases: tuple[str, ...] = ()
    """Further PostgreSQL databases that need session pooling, as for `LISTEN`."""
    end_sessions: str = ""
    """SQL that logs all users out after a break-in."""
    review: dict[str, str] = field(default_factory=dict)
    """Queries by title, whose rows a recovery after a break-in shows, such as users."""
    parameters: dict[str, Scalar] = field(default_factory=dict)
    """Parameters of the database server."""


class ProfileWorkers(Struct, frozen=True, kw_only=True):
    """Derives `settings.workers` from the smallest node. Apache's default is 25 of 64 MiB."""

    per_core: Annotated[int, Meta(examples=["2"]), Range(1)]
    """Workers for each core, if the memory suffices."""
    memory_mib: Annotated[int, Meta(examples=["300"]), Range(1)]
    """Average memory of a worker."""


class ProfileProcess(Struct, frozen=True, kw_only=True):
    """Something that runs until hamgr stops it."""

    command: str = ""
    """A program that stays in the foreground. It is split into words like a shell command."""
    unit: Annotated[str, Pattern(r"[\w.@-]+\.service", "the name of a service unit")] = ""
    """Instead of `command`: an existing unit, which needs `allow_unconfined`. hamgr disables it.
    It gets the environment only if all its commands run as the profile's `user`."""
    image: str = ""
    """A container image other than that of the profile."""
    before: str = ""
    """A command that runs before each start of `command`, for example to fill `{{home}}`."""


class ProfileService(ProfileProcess, frozen=True, kw_only=True):
    """A process on one node, which the others reach at `127.0.0.1:{{port.NAME}}`."""

    port: Annotated[int | None, Meta(examples=["8000"]), UNPRIVILEGED_PORT] = None
    """The port on which it listens, if it cannot be told to use `{{port}}`."""
    start_timeout: Annotated[TimeSpan, POSITIVE] = TimeSpan(180 * SECOND)
    """Maximum duration of a start."""


class ProfileServer(ProfileService, frozen=True, kw_only=True):
    """A process on each active node. The server `web` gets the requests that match no route."""

    document_root: str = ""
    """Instead of `command`: a directory of PHP files, which hamgr serves with Apache. It neither
    runs nor sends PHP files in a shared directory without `code`. Add `[directory.sessions]` if the
    application uses PHP's sessions."""
    directives: tuple[str, ...] = ()
    """Further lines for Apache's configuration."""
    concurrency: Scalar = 0
    """How many requests one node's server works on at once: a number, or a product such as
    `"{{settings.workers}} * 8"`. 0 means no limit, or `settings.workers` for Apache."""
    routes: tuple[str, ...] = ()
    """Paths that this server gets, with all below them. A server with nothing but routes and a
    port stands for a second port of the server `web`. Routes are not limited by `concurrency`, so
    list the paths of WebSockets here, even for the server `web`."""
    ready: HttpEvidence | None = None
    """A request that must succeed before the server gets users. By default, its port must accept
    a connection."""
    alive: HttpEvidence | None = None
    """A request whose failure restarts the server. It must need neither database nor files."""


class ProfileScheduler(ProfileProcess, frozen=True, kw_only=True):
    """A process, or a command with a schedule, that runs on one node."""

    schedule: Schedule = Schedule("")
    """When `command` runs, written as for a [job](configuration.md#job). Without a schedule, the
    command runs all the time."""
    timeout: LongTimeSpan = LongTimeSpan(3600 * SECOND)
    """Maximum duration of a scheduled run."""
    restart_with_primary: bool = False
    """Restart the process when the database gets another primary."""
    query: str = ""
    """SQL query for a time that is recent, or in the future, only while the scheduler works."""
    max_age: Annotated[TimeSpan, POSITIVE] = TimeSpan(900 * SECOND)
    """The age of that time at which the cluster becomes degraded."""


class ProfileDirectory(Struct, frozen=True, kw_only=True):
    """A directory that all nodes share. It is `{{files}}/NAME`."""

    path: Annotated[str, PLAIN_PATH] = ""
    """The place where the application expects the directory, if it cannot be configured. hamgr
    puts a symbolic link there, or mounts the directory there if the profile has an `image`.
    A directory that a node has there becomes `PATH.shipped`, and a new installation starts with
    its files."""
    backup: bool = True
    """Whether the files would be needed after a restore. Sessions are not, but a failed upgrade
    keeps them. Declare files that depend on the software's version as a `cache`."""
    code: bool = False
    """The application installs plugins here, so Apache runs the PHP files below `path`. Never set
    this for a directory with uploads."""
    old_paths: tuple[str, ...] = ()
    """Where `hamgr app adopt` looks for the files of an existing installation, before `path`."""
    sample: str = ""
    """SQL query for the relative path of one file, if there is any. `hamgr app adopt` refuses a
    directory that lacks it."""
    optional: bool = False
    """Use the directory only if an adopted installation has it. `{{uses.NAME}}` tells that."""


class ProfileCache(Struct, frozen=True, kw_only=True):
    """A directory whose files the application can generate again. It needs `single_server`."""

    path: Annotated[str, Meta(examples=['"data/cache"']), _CACHE_PATH]
    """Where the application expects it: an absolute path, or one relative to `{{files}}`. hamgr
    puts a link to the node's own disk there."""
    public: bool = False
    """Whether Apache may send its files to browsers, as for generated style sheets."""


class ProfileAdoption(Struct, frozen=True, kw_only=True):
    """How `hamgr app adopt` recognizes an installation on a single server."""

    units: tuple[str, ...] = ()
    """Its units, if they are neither in `replaces` nor a `unit`. They can contain `*`."""
    files: tuple[str, ...] = ()
    """Its configuration files. Each can contain `*`, but must then match at most one file."""
    secrets: dict[str, str] = field(default_factory=dict)
    """For each secret that must keep its value, a regular expression whose only group finds it in
    those files."""
    query: str = ""
    """SQL query whose result is searched for the secrets that the files lack."""
    timeout_option: str = ""
    """The option in those files that limits a request, in seconds. It can raise
    `response_timeout`."""
    modules_option: str = ""
    """The option that lists directories of modules, separated by commas. hamgr distributes them."""
    modules_query: str = ""
    """SQL query for the modules that the database needs, one in each row."""
    module_directories: tuple[str, ...] = ()
    """Where a new server finds the modules that hamgr does not distribute. They can contain `*`."""
    requests: dict[str, str] = field(default_factory=dict)
    """Paths that change nothing and need no login, each with a regular expression. The old and new
    servers must answer with the same status and the same matches."""


class ProfileOptions(Struct, frozen=True, kw_only=True):
    """How the application gets the `options` of the `[app]` table."""

    format: Annotated[str, OneOf(ENVIRONMENT, INI, PHP, PYTHON)] = ENVIRONMENT
    """Environment variables, keys in `file`, or the PHP constants or Python variables that replace
    `{{options}}` in `file`."""
    file: str = ""
    """The key in `templates` of the file with the options."""
    section: str = ""
    """The INI section of the options that are not written as `SECTION.NAME`."""
    reserved: tuple[str, ...] = ()
    """Options that the administrator must not set. They can contain `*`."""


class ProfileModules(Struct, frozen=True, kw_only=True):
    """Permits `hamgr app upgrade --modules`. Each node has those files in `{{modules}}`."""

    directory: str = ""
    """A shared directory into which the migration copies them, if the application cannot be told
    to read `{{modules}}`."""


class ProfileStep(Struct, frozen=True, kw_only=True):
    """A command that runs once. A string is short for a table with only `run`."""

    SHORTHAND: ClassVar[str] = "run"

    run: Annotated[str, Meta(examples=['"/opt/app/bin/migrate"'])]
    """The command. Exit status 0 means success."""
    stdin: str = ""
    """Text for its standard input, which can contain secrets."""


class ProfileCommands(Struct, frozen=True, kw_only=True):
    """The application's own commands."""

    initialize: tuple[ProfileStep, ...] = ()
    """Fill an empty database, and give the first user `{{admin.password}}`. After a failure, hamgr
    begins again with an empty database."""
    version: str = ""
    """Prints the version, which must be the same on all nodes. It gets no secrets, database or
    files. The default is the version of `packages`, and the ID of each image. With `single_server`,
    let it load the application's libraries: idle nodes run it too, and report its failure."""
    migrate: tuple[ProfileStep, ...] = ()
    """Adapt the database to the installed version, once in an
    [upgrade](../how-to/upgrade-application.md). Without steps, one server starts alone first."""
    revoke: tuple[ProfileStep, ...] = ()
    """After a [break-in](../how-to/break-in.md), invalidate all users' passwords and API keys, and
    give the oldest active administrator `{{admin.password}}`. Send only its hash to the
    database."""
    neutralize: tuple[ProfileStep, ...] = ()
    """Run in a [copy](../how-to/restore.md) before its servers start, for example to replace a
    stored URL. The copy has no network in any case."""


class ProfileProxy(Struct, frozen=True, kw_only=True):
    """What the application needs from HAProxy."""

    response_timeout: Annotated[TimeSpan, POSITIVE] = TimeSpan(300 * SECOND)
    """The longest time that a server may need to respond. In seconds, it is
    `{{response_timeout}}`."""
    queue_timeout: TimeSpan | None = None
    """How long a request waits for a free worker. The default is at most 4 minutes."""
    sticky_sessions: bool = False
    """Keep each browser on one node."""
    directives: tuple[str, ...] = ()
    """Further lines for HAProxy."""
    closed_paths: tuple[str, ...] = ()
    """Beginnings of the paths that nobody may request in any spelling, such as `"/install/"`."""
    ignored_prefix: Annotated[str, Pattern(r"[!-&(-~]+", "a regular expression")] = "index[.]php"
    """A first segment, such as a language, after which closed and restricted paths work too."""


class AppProfile(Struct, frozen=True, kw_only=True):
    """The facts about an installed application."""

    login: str = "admin"
    """Name of the application's first user."""
    user: Annotated[str, Pattern(r"[A-Za-z_][\w.-]*", "the name of a user")] = ""
    """An existing system user that runs the application. By default, hamgr creates `app-NAME`."""
    image: str = ""
    """A container image in which Podman runs all commands. Each node must have it."""
    packages: tuple[str, ...] = ()
    """Debian packages that each node must have."""
    version_file: str = ""
    """A file that each new version replaces, so that hamgr does not start that version
    [by itself](../how-to/upgrade.md#upgrade-packages). The default follows the first package. In a
    container, the image takes its place."""
    requires: dict[str, str] = field(default_factory=dict)
    """Files that each node must have, each with the command that installs it."""
    replaces: tuple[str, ...] = ()
    """Units of those packages that hamgr stops and disables when it installs the application."""
    secrets: tuple[str, ...] = ()
    """Names of random values that all nodes share, each available as `{{secret.NAME}}`."""
    replaceable_secrets: tuple[str, ...] = ()
    """Those of `secrets` that encrypt no data, and that hamgr replaces after a
    [break-in](../how-to/break-in.md)."""
    settings: dict[str, Scalar] = field(default_factory=dict)
    """Defaults for `{{settings.NAME}}`, which `settings` in the `[app]` table overrides."""
    environment: dict[str, str] = field(default_factory=dict)
    """Environment variables of all commands."""
    templates: dict[str, str] = field(default_factory=dict)
    """Files to generate. A key is a name in `{{directory}}`, or an absolute path. A value is the
    name of a file beside the profile or, if it has several lines, the text itself. A file that is
    in the way stops an installation. An adoption or a new node renames it to `*.before-hamgr`."""
    code: tuple[str, ...] = ()
    """Paths, with `*`, that must be equal on all nodes, besides `document_root` and the modules.
    The default is the files of `packages`, and those that a `command` names."""
    local_paths: tuple[str, ...] = ()
    """Paths, with `*`, outside the shared directories, whose files each node generates itself."""
    writable_code: tuple[Annotated[str, PLAIN_PATH], ...] = ()
    """Local directories to which the application adds dispensable code. A restore to a time moves
    the entries that it has changed since to `DIRECTORY.replaced`."""
    modules: ProfileModules | None = None
    """See [Modules](#modules)."""
    options: ProfileOptions = ProfileOptions()
    """See [Options](#options)."""
    health: HttpEvidence
    """A request that needs no login, and succeeds only if the application can read its database. A
    server that fails it gets no users while another one passes."""
    single_server: bool = False
    """Run the servers and schedulers on [one node at a time](#one-active-server)."""
    database: ProfileDatabase = ProfileDatabase()
    """See [Database](#database)."""
    workers: ProfileWorkers | None = None
    """See [Workers](#workers)."""
    server: dict[str, ProfileServer] = field(default_factory=dict)
    """See [Server](#server)."""
    service: dict[str, ProfileService] = field(default_factory=dict)
    """See [Service](#service)."""
    scheduler: dict[str, ProfileScheduler] = field(default_factory=dict)
    """See [Scheduler](#scheduler)."""
    directory: dict[str, ProfileDirectory] = field(default_factory=dict)
    """See [Directory](#directory)."""
    cache: dict[str, ProfileCache] = field(default_factory=dict)
    """See [Cache](#cache)."""
    commands: ProfileCommands = ProfileCommands()
    """See [Commands](#commands)."""
    proxy: ProfileProxy = ProfileProxy()
    """See [Proxy](#proxy)."""
    adopt: ProfileAdoption = field(default_factory=ProfileAdoption)
    """See [Adoption](#adoption)."""


def shipped_profiles() -> list[str]:
    """Return the names of the profiles in this package."""
    return sorted(file.parent.name for file in SHIPPED.glob(f"*/{MAIN_FILE}"))


def profile_path(name: str) -> Path:
    """Return the main file of the profile that `App.profile` names."""
    return Path(name) if name.startswith("/") else SHIPPED / name / MAIN_FILE


def is_inline(template: str) -> bool:
    """Return whether a value of `templates` is a text, and not the name of a file."""
    return "\n" in template


def read_profile(name: str) -> dict[str, str]:
    """Return the text of a profile and of its readable templates, for `StoredTables.profile`.

    Raises OSError with a remedy. Mistakes in the text are reported when it is parsed.
    """
    if not name.startswith("/") and name not in (names := shipped_profiles()):
        match = closest_match(name, names)
        hint = f'did you mean "{match}"?' if match else f"write {', '.join(names)}, or a path"
        raise OSError(f'no shipped profile is named "{name}"; {hint}')
    path = profile_path(name)
    texts = {MAIN_FILE: _read(path)}
    with suppress(ValueError, AttributeError, RecursionError):
        for source in tomllib.loads(texts[MAIN_FILE]).get("templates", {}).values():
            is_beside = isinstance(source, str) and re.fullmatch(r"[\w.-]+", source)
            if is_beside and path.with_name(source).is_file():
                texts[source] = _read(path.with_name(source))
    return texts


def _read(path: Path) -> str:
    if problem := unsafe_path(str(path)):
        raise OSError(f"the profile is not trusted, because it can write any file: {problem}")
    try:
        return path.read_bytes().decode()
    except OSError as error:
        raise OSError(f"{path} cannot be read: {error.strerror}; correct the path") from None
    except UnicodeDecodeError:
        raise OSError(f"{path} is not UTF-8; save it in that encoding") from None
