"""Loads the plugin that gives each test its place, and defines the Hypothesis profiles.

By default, every run tries the same examples.
`pytest --hypothesis-profile=search` tries many more examples, and different ones in each run.
"""

from hypothesis import HealthCheck, settings

pytest_plugins = ["tests.ci.places"]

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
