"""The jobs of a configuration: those in the file, and those that its drivers declare."""

import re
import sys
from collections.abc import Iterator

from msgspec.structs import replace

from hamgr.config.apps.application import (
    CERTIFICATE_JOB,
    FILES_JOB,
    POINT_JOB,
    PROTECTION_JOB,
    REPOSITORY_CHECK_JOB,
    SECOND_REPOSITORY_JOB,
    TASK_JOB,
    Application,
)
from hamgr.config.schema import Config, Job
from hamgr.config.specs import service_config
from hamgr.drivers import escapes
from hamgr.drivers.settings import JobConfig
from hamgr.model.database.backups import DRILL_JOB
from hamgr.model.types import SECOND, GroupName
from hamgr.options.issues import Issues, KeyPath
from hamgr.options.schedule import next_time
from hamgr.options.secrets import is_secret

JOBS_MAX = 64
"""Every status contains the latest runs of all jobs."""
_USER = re.compile(r"[A-Za-z_][\w.@-]*", re.ASCII)


def job_configs(config: Config) -> tuple[JobConfig, ...]:
    """Return all jobs."""
    return tuple(
        job for group in config.group for job in (*_implicit(config, group), *_own(config, group))
    )


def check_jobs(config: Config, issues: Issues) -> None:
    """Check the jobs. Drivers are asked for theirs only if the rest is valid."""
    is_valid = not issues.errors
    for name, group in config.group.items():
        path: KeyPath = ("group", name)
        implicit = list(_implicit(config, name)) if is_valid else []
        for each in implicit:
            if each.schedule:
                next_time(each.schedule, each.time_zone, 0)  # Loads a default's files in advance.
        names = [each.name for each in implicit]
        for here, job in issues.items((*path, "job"), group.job):
            if job.name in names:
                issues.error((*here, "name"), "another job of this group has this name; rename it")
            names.append(job.name)
            _check_safety(f"{name}/{job.name}", job, here, issues)
            if not _USER.fullmatch(job.user):
                issues.error((*here, "user"), 'is not a user name; write one such as "www-data"')
            for key in ("catch_up", "retry_after"):
                if getattr(job, key) and not (job.schedule or issues.rejected_below(here)):
                    issues.error((*here, key), "has no effect without schedule; add a schedule")
            _check_environment(job.environment, (*here, "environment"), issues)
        if names and group.mode == "clone":
            issues.error(
                (*path, "mode"),
                f"a clone has no holder that could run the job {names[0]}; put the job into a "
                f'group of its own with colocate_with = ["{name}"]',
            )
    if is_valid and len(job_configs(config)) > JOBS_MAX:
        issues.error(("group",), f"the cluster has more than {JOBS_MAX} jobs; combine some")


def _check_safety(name: str, job: Job, path: KeyPath, issues: Issues) -> None:
    if not issues.is_set((*path, "user")):
        issues.refuse(
            (*path, "user"),
            f"is missing, so {name} would run as root; write the owner of its files, such as "
            '"www-data", or "root"',
        )
    command = " ".join(job.command)
    if words := escapes.container_escape(command) or escapes.other_manager(command):
        issues.refuse(
            (*path, "command"),
            f"hamgr cannot end `{words}`, so {name} could run on two nodes; {escapes.REMEDY}",
        )


def _check_environment(environment: dict[str, str], path: KeyPath, issues: Issues) -> None:
    for key, value in environment.items():
        if not (key.isascii() and key.isidentifier()) or "\0" in value:
            issues.error((*path, key), "is not a valid variable; use letters, digits and _")
        elif is_secret(key, value):
            issues.warn(
                (*path, key),
                "looks like a secret, which all readers of the configuration see; use `secrets`",
            )


def _implicit(config: Config, group: GroupName) -> Iterator[JobConfig]:
    apps = [app for app in config.applications.values() if group == app.group("db")]
    for service in config.group[group].service:
        for job in service.driver_class.jobs(service_config(config, group, service)):
            is_drill = job.name == DRILL_JOB.format(service.name)
            yield _app_drill(apps[0], job) if apps and is_drill else job
    for app in config.applications.values():
        if group == app.group("backup") and (backup := app.backup):
            yield JobConfig(
                group=group,
                name=FILES_JOB,
                command=(sys.executable, "-I", "-m", "hamgr.app.node.backup", app.name),
                # Each interval must contain a whole run, also if a failover delays one.
                schedule=f"every {backup.files_interval // SECOND // 2}s",
                timeout=int(backup.timeout),
                catch_up=True,
                runs_at_once=True,
                retry_after=60 * SECOND,
                is_from_driver=True,
            )
            yield from _repository_jobs(app)
        if app in apps:
            yield _app_job(app, TASK_JOB, "hamgr.app.node.task_runner")
        if app in apps and app.is_installed:
            yield replace(
                _app_job(app, CERTIFICATE_JOB, "hamgr.app.renewal"),
                schedule="every 15m" if app.uses_acme else "every 6h",
                timeout=1800 * SECOND,
                catch_up=True,
                retry_after=900 * SECOND,
            )


def _repository_jobs(app: Application) -> Iterator[JobConfig]:
    """Yield the jobs that protect the backups. Until the installation ends, there are none."""
    if not (app.backup and app.is_installed):
        return
    modules = {
        PROTECTION_JOB: "hamgr.app.node.history_protection",
        REPOSITORY_CHECK_JOB: "hamgr.app.node.repository_check",
    }
    if app.backup.point_days:
        modules[POINT_JOB] = "hamgr.app.node.point_check"
    if app.backup.second:
        modules[SECOND_REPOSITORY_JOB] = "hamgr.app.node.second_repository"
    for name, module in modules.items():
        yield JobConfig(
            group=app.group("backup"),
            name=name,
            command=(sys.executable, "-I", "-m", module, app.name),
            schedule="every 3600s",
            timeout=int(app.backup.timeout),
            catch_up=True,
            runs_at_once=True,
            retry_after=60 * SECOND,
            is_from_driver=True,
        )


def _app_drill(app: Application, drill: JobConfig) -> JobConfig:
    """Return the drill of the whole application, which replaces that of its database."""
    if not app.backup:
        return drill
    own = _app_job(app, drill.name, "hamgr.app.node.drill")
    schedule = drill.schedule if app.is_installed else ""
    return replace(
        drill, command=own.command, user=own.user, secrets=own.secrets, schedule=schedule
    )


def _app_job(app: Application, name: str, module: str) -> JobConfig:
    """Return a job without a timeout, because its duration grows with the data."""
    return JobConfig(
        group=app.group("db"),
        name=name,
        command=(sys.executable, "-I", "-m", module, app.name),
        secrets=app.job_secrets,
        is_from_driver=True,
    )


def _own(config: Config, group: GroupName) -> Iterator[JobConfig]:
    for job in config.group[group].job:
        yield JobConfig(group=group, **{key: getattr(job, key) for key in job.__struct_fields__})
