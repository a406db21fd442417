"""A tree of files, and each kind of change that a restore must undo."""

import os
import subprocess
from pathlib import Path

FILL = r"""
mkdir -p keep/deep to_file to_link gone/empty closed mode odd late/sub
for name in same keep/deep/same damaged deleted to_directory to_file/a to_link/a closed/a mode/a \
    bits odd/same "odd/$(printf 'a\377\n[*] ')" 'é[x]' late/same late/sub/a late/sub/b later
do echo "$name" >"$name"; done
ln -s same link; ln -s /nowhere dangling; chmod 555 closed; chmod 2750 keep
"""
DAMAGE = r"""
touch -r damaged added; echo DAMAGED >damaged; touch -r added damaged
rm -r deleted to_directory to_file to_link gone odd/a* 'é[x]'
mkdir -p to_directory/a new/empty; touch to_file "$(printf 'b\376')"
ln -s keep to_link; ln -sfn bits link; chmod 600 bits; chmod 700 mode
echo other >closed/a; echo other >late/sub/a
"""
LATE = """
touch -r later upload; echo LATER >later; touch -r upload later
mv late/sub late/moved; rm added; echo again >deleted; chmod 711 keep/deep
"""


def change(directory: Path, script: str) -> None:
    subprocess.run(["sh", "-ec", script], cwd=directory, check=True)


def state(directory: Path) -> dict[str, tuple[int, int, bytes]]:
    """Return the mode, owner and content of each entry."""
    found = {}
    for path in directory.rglob("*"):
        content = b""
        if path.is_symlink():
            content = os.readlink(bytes(path))
        elif path.is_file():
            content = path.read_bytes()
        status = path.lstat()
        found[str(path.relative_to(directory))] = (status.st_mode, status.st_uid, content)
    return found
