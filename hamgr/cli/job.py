"""`hamgr job`: list, run and cancel scheduled jobs."""

import sys
from pathlib import Path

import click
from msgspec import to_builtins

from hamgr.cli import render, screen
from hamgr.cli.database_output import reported_errors
from hamgr.cli.options import EXIT_REFUSED, json_option, run_dir_option
from hamgr.client import agent, jobs
from hamgr.model.jobs import Run, RunState
from hamgr.status.inputs import StatusInputs
from hamgr.status.jobs import job_rows


def _split(context: click.Context, parameter: click.Parameter, value: str) -> tuple[str, str]:
    group, _, name = (value or "").partition("/")
    if not name:
        raise click.BadParameter("write GROUP/JOB, as `hamgr job list` shows it")
    return group, name


_job_argument = click.argument("key", metavar="GROUP/JOB", callback=_split)


def _echo(key: tuple[str, str], run: Run, as_json: bool) -> None:
    if as_json:
        screen.echo_json(**to_builtins(run))
    else:
        parts = (f"job {'/'.join(key)}", f"{run.state} on {run.node}", run.text)
        screen.echo(": ".join(filter(None, parts)))


@click.group()
def job() -> None:
    """List, run and cancel the jobs that run on the holder of a group.

    Exit status: 0 done; 1 refused or failed; 3 the outcome is unknown.
    """


@job.command("list", short_help="Show each job's last and next run.")
@json_option
@run_dir_option
def list_jobs(as_json: bool, run_dir: Path) -> None:
    """Show the latest run, the last success and the next scheduled time of each job.

    Exit status: 0 shown; 3 the agent did not respond.
    """
    with reported_errors():
        rows = job_rows(StatusInputs.from_agent(agent.status(run_dir, peers=True)))
    if as_json:
        for row in rows:
            screen.echo_json(**to_builtins(row))
    elif rows:
        screen.echo_styled(render.job_table(rows, screen.width()))
    else:
        screen.echo("no job is configured")


@job.command("run", short_help="Run a job now.")
@_job_argument
@click.argument("arguments", nargs=-1)
@click.option("--no-wait", is_flag=True, help="Return as soon as the run is queued.")
@json_option
@run_dir_option
def run_job(
    key: tuple[str, str], arguments: tuple[str, ...], no_wait: bool, as_json: bool, run_dir: Path
) -> None:
    """Run a job on the holder of its group, after any run in progress, and show its result.

    ARGUMENTS, written after `--`, are appended to the job's command. The run continues if this
    command is interrupted.

    Exit status: 0 succeeded or, with --no-wait, queued; 1 refused or not successful; 3 unknown.
    """
    with reported_errors():
        run = jobs.start(run_dir, *key, arguments)
        if not no_wait:
            with screen.progress(f"job {'/'.join(key)}", quiet=as_json) as progress:
                run = jobs.follow(run_dir, *key, run, progress)
    _echo(key, run, as_json)
    if run.is_finished and run.state is not RunState.SUCCEEDED:
        sys.exit(EXIT_REFUSED)


@job.command(short_help="Stop the current run of a job.")
@_job_argument
@json_option
@run_dir_option
def cancel(key: tuple[str, str], as_json: bool, run_dir: Path) -> None:
    """Stop the current run of a job and drop the waiting ones. The schedule is not affected.

    Exit status: 0 the run has ended; 1 refused; 3 unknown.
    """
    with reported_errors():
        run = jobs.follow(run_dir, *key, jobs.cancel(run_dir, *key), lambda text: None)
    _echo(key, run, as_json)
