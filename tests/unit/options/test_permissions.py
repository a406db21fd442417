"""Detection of files that another user could replace."""

from pathlib import Path

import pytest

from hamgr.config.apps.application import ROOT
from hamgr.config.load import read
from hamgr.options.permissions import unsafe_arguments, unsafe_command, unsafe_path
from tests.unit.config.files import changed

pytestmark = pytest.mark.quick


@pytest.fixture
def script(tmp_path: Path) -> Path:
    path = tmp_path / "hooks" / "check"
    path.parent.mkdir(mode=0o755)
    path.touch(mode=0o755)
    return path


def test_protected_and_missing_files_pass(script: Path) -> None:
    assert unsafe_path(str(script)) is unsafe_path(f"{script}.missing") is None


def test_writable_file_or_directory_is_named(script: Path) -> None:
    for path in (script, script.parent):
        path.chmod(0o757)
        assert f"{path} " in str(unsafe_path(str(script)))
        path.chmod(0o755)


def test_sticky_directory_protects_its_entries(script: Path) -> None:
    script.parent.chmod(0o1777)
    assert unsafe_path(str(script)) is None


def test_every_directory_on_the_way_through_links_counts(script: Path, tmp_path: Path) -> None:
    (tmp_path / "open").mkdir()
    (tmp_path / "open" / "second").symlink_to("../hooks/check")
    (tmp_path / "first").symlink_to(tmp_path / "open" / "second")
    assert unsafe_path(str(tmp_path / "first")) is None
    (tmp_path / "open").chmod(0o777)
    assert unsafe_path(str(tmp_path / "first"))


def test_link_loop_ends(tmp_path: Path) -> None:
    (tmp_path / "loop").symlink_to("loop")
    assert unsafe_path(str(tmp_path / "loop")) is None


def test_script_of_an_interpreter_counts_but_other_arguments_do_not(script: Path) -> None:
    script.chmod(0o666)
    assert unsafe_command(["/bin/sh", str(script)])
    assert unsafe_command(["/bin/sh", "-e", str(script)])
    assert unsafe_command(["/usr/bin/env", "A=1", str(script)])
    assert unsafe_command(["/usr/bin/env", "python3", "-u", str(script)])
    assert unsafe_command(["/bin/sh", str(script), "-c", "file"])
    assert unsafe_command(["/bin/bash", "-eo", "pipefail", str(script)])
    assert unsafe_command(["/usr/bin/env", "-u", "A", "/bin/sh", str(script)])
    assert not unsafe_command(["/bin/cat", str(script)])


def test_every_file_among_the_arguments_of_a_job_counts(script: Path) -> None:
    forms = (
        [str(script)],
        ["-f", str(script)[1:]],
        [f"--file={script}"],
        ["-c", f"php {script}>/dev/null"],
        ["-c", f"cd {script.parent} && php {script.name}"],
        ["-c", f"php {script}; su www-data -c true"],
    )
    assert not any(unsafe_arguments(["/usr/bin/php", *each]) for each in forms)
    script.chmod(0o666)
    assert all(unsafe_arguments(["/usr/bin/php", *each]) for each in forms)
    assert not unsafe_arguments(["/sbin/runuser", "-u", "www-data", "php", str(script)])
    assert not unsafe_arguments(["/bin/sh", "-c", f"sudo -u www-data php {script}"])
    launched = f"exec /bin/sh {ROOT}/crm/run php {script}"
    assert not unsafe_arguments(["/bin/sh", "-c", launched])
    assert not unsafe_arguments(["/bin/tar", "/dev/null", "/tmp", "", "\0"])


@pytest.mark.parametrize("user", ["root", "www-data"])
def test_unsafe_job_is_refused_but_keeps_no_agent_from_starting(
    script: Path, tmp_path: Path, user: str
) -> None:
    file, job = tmp_path / "hamgr.toml", f'name = "a"\ncommand = "/usr/bin/php {script}"\n'
    file.write_text(f'{changed()}\n[[group.crm.job]]\n{job}user = "{user}"\n')
    file.chmod(0o644)
    script.chmod(0o666)
    parsed = read(file, files=True)
    assert parsed.config is not None
    assert bool(parsed.as_proposal().errors) is (user == "root")


def test_configuration_is_rejected_if_it_or_a_command_is_writable(
    script: Path, tmp_path: Path
) -> None:
    file = tmp_path / "hamgr.toml"
    file.write_text(changed(("/usr/local/lib/crm/check", str(script))))
    file.chmod(0o644)
    assert read(file, files=True).config is not None
    script.chmod(0o777)
    (error,) = read(file, files=True).errors
    assert error.key.endswith("monitor.command") and error.line
    script.chmod(0o755)
    file.chmod(0o666)
    assert read(file, files=True).config is None


def test_missing_command_in_a_public_directory_gets_a_warning(script: Path, tmp_path: Path) -> None:
    file = tmp_path / "hamgr.toml"
    file.write_text(changed(("/usr/local/lib/crm/check", str(script))))
    file.chmod(0o644)

    def has_warning() -> bool:
        return any(each.key.endswith("monitor.command") for each in read(file, files=True).warnings)

    script.parent.chmod(0o1777)
    assert not has_warning()
    script.unlink()
    assert has_warning()
    script.parent.chmod(0o755)
    assert not has_warning()
