"""The correction of a library. Python's own module `_ssl` imports the same functions as Galera."""

import _ssl
import subprocess
import sys
from pathlib import Path

import pytest

from hamgr.databases.mariadb import provider

pytestmark = pytest.mark.quick

SERVER = "import ctypes, sys; ctypes.CDLL(sys.argv[-1].partition('--wsrep_provider=')[2])"


def start(library: object) -> subprocess.CompletedProcess[str]:
    argv = [*provider.command(str(library)), sys.executable, "-IS", "-c", SERVER]
    environment = {"LD_DEBUG": "bindings"}
    return subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)


def test_server_loads_a_library_that_never_calls_ssl_shutdown():
    result = start(_ssl.__file__)
    bindings = "\n".join(line for line in result.stderr.splitlines() if "/proc/self/fd/" in line)
    assert result.returncode == 0
    assert "`SSL_write_ex'" in bindings
    assert "`SSL_shutdown'" not in bindings


@pytest.mark.parametrize("size", [0, 40, 5000])
def test_damaged_library_starts_no_server(tmp_path: Path, size: int):
    library = tmp_path / "libgalera_smm.so"
    library.write_bytes(Path(_ssl.__file__).read_bytes()[:size])
    result = start(library)
    assert result.returncode == 1
    assert f"[ERROR] cannot start the server with {library}" in result.stderr
