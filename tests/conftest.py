"""Loads the plugins for the tests' places and timeouts, and defines the Hypothesis profiles.

By default, every run tries the same examples.
`pytest --hypothesis-profile=search` tries many more examples, and different ones in each run.
"""

from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

pytest_plugins = ["tests.ci.places", "tests.ci.timeouts"]

# Hypothesis also draws the constants of all imported modules, and has no setting against that. The
# examples would then depend on which tests have run earlier in the same process.
providers._get_local_constants = lambda: providers._local_constants

settings.register_profile(
    "fixed",
    derandomize=True,
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile(
    "search", settings.get_profile("fixed"), derandomize=False, max_examples=5000
)
settings.load_profile("fixed")
