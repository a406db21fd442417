"""Look up the known vulnerabilities of the libraries in constraints.txt, with pip-audit.

The Debian package bundles its libraries in these versions. Run this with `make audit`.
Exit status: 0 none is known; 1 a library is vulnerable; 2 the audit could not be made.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

CONSTRAINTS = Path(__file__).resolve().parents[1] / "constraints.txt"
KNOWN_VULNERABLE = "jinja2==2.10"
"""A release with several advisories, such as CVE-2019-10906."""


class AuditError(Exception):
    """The audit has no result."""


def vulnerable(pins: str, service: str) -> list[dict[str, Any]]:
    """Return pip-audit's entries for the vulnerable ones among `pins`. Raises AuditError."""
    with tempfile.TemporaryDirectory() as scratch:
        requirements, report = Path(scratch, "requirements.txt"), Path(scratch, "report.json")
        requirements.write_text(pins)
        command = [
            *(sys.executable, "-m", "pip_audit", "--strict", "--no-deps", "--disable-pip"),
            *("--vulnerability-service=osv", f"--osv-url={service}", f"--cache-dir={scratch}"),
            *(f"--requirement={requirements}", "--format=json", f"--output={report}"),
        ]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        # pip-audit exits with 1 both for a vulnerability and for an error.
        if not report.exists():
            cause = result.stderr.strip().rpartition("\n")[2]
            raise AuditError(f"pip-audit got no result from {service}: {cause}")
        return [each for each in json.loads(report.read_text())["dependencies"] if each["vulns"]]


def main() -> int:
    """Print the result, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("service", help="the URL of an OSV query endpoint")
    service = parser.parse_args().service
    try:
        # An empty reply means "no advisory", so a proxy that sends one would pass every library.
        if not vulnerable(KNOWN_VULNERABLE, service):
            raise AuditError(f"{service} has no advisory for the vulnerable {KNOWN_VULNERABLE}")
        libraries = vulnerable(CONSTRAINTS.read_text(), service)
    except AuditError as error:
        sys.stderr.write(
            f"audit: NOT AUDITED: {error}\n"
            "audit: run it where the service is reachable, or name a mirror with OSV_URL=URL\n"
        )
        return 2
    for library in libraries:
        for advisory in library["vulns"]:
            fixed = ", ".join(advisory["fix_versions"]) or "no release"
            pin = f"{library['name']}=={library['version']}"
            sys.stdout.write(f"audit: {pin} has {advisory['id']}, which is fixed in {fixed}\n")
    if libraries:
        sys.stdout.write("audit: update these pins in constraints.txt, and rebuild the package\n")
        return 1
    sys.stdout.write("audit: no library in constraints.txt has a known vulnerability\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
