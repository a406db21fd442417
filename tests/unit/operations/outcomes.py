"""Checks the outcome of an operation."""


def done(cluster, procedure):
    report = cluster.operate(procedure)
    assert report.state == "done", "\n".join([*cluster.lines[-40:], str(report)])
