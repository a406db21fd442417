"""The rows, in the order in which they run."""

import traceback
from collections.abc import Callable, Iterator

from tests.bench.app import encryption, idle, operations, serving
from tests.bench.app.bench import Bench
from tests.bench.app.results import Figure, RowResult
from tests.bench.app.systems import log
from tests.soak.background import repeating

Row = Callable[[Bench], Iterator[Figure]]
WITHOUT_DATA: dict[str, Row] = {
    "idle": idle.idle,
    "broken-node": serving.broken_node,
    "overload": serving.overload,
    "overload-pages": serving.overload_pages,
    "encryption": encryption.encryption,  # It leaves the cluster unusable, so it comes last.
}
"""These share a new installation without backups, whatever the size."""
WITH_DATA: dict[str, Row] = {
    "adoption": operations.adoption,
    "latency": serving.latency,
    "throughput": serving.throughput,
    "backup": operations.backup,
    "recoverable": operations.recoverable,
    "loss-of-other": serving.loss_of_other,
    "loss-of-address": serving.loss_of_address,
    "loss-of-primary": serving.loss_of_primary,
    "restore": operations.restore,
    "upgrade": operations.upgrade,
    "replacement": operations.replacement,
    "site-recovery": operations.site_recovery,
}
ROWS = WITHOUT_DATA | WITH_DATA
ON_ONE_NODE = ("overload", "adoption", "latency", "throughput", "backup", "recoverable", "restore")


def measure(row: Row, bench: Bench, result: RowResult) -> None:
    """Add a row's figures to `result`, and its error if it fails."""
    subject = f"{result.application} {result.row}"
    log(subject)
    result.error = "interrupted"
    peaks_mib = [0.0]
    try:
        with repeating(lambda: peaks_mib.append(bench.largest_process_mib()), 2):
            for figure in row(bench):
                result.figures.append(figure)
                log(f"{subject}: {figure.column}: {figure.title}: {figure.value:.2f} {figure.unit}")
        largest = Figure("hamgr", "hamgr's largest process", max(peaks_mib), "MiB", at_most=200)
        result.figures.append(largest)
        result.error = ""
    except Exception as error:  # The other rows are too expensive to lose, whatever the cause.
        result.error = "".join(traceback.format_exception_only(error))
        log(f"{subject} has failed:\n{traceback.format_exc()}")
    finally:
        result.commit = bench.commit
