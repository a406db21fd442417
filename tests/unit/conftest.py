"""Makes garbage collection rare, which saves a third of the time for importing the tests."""

import gc

gc.set_threshold(200_000)
