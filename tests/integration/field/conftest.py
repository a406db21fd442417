"""Situations that users of other cluster managers reported, reproduced with real agents.

A module either defines a `lab` fixture with `support.field_lab` and uses the `harness` fixture, or
starts a lab in each test.
"""

import pytest

pytest.register_assert_rewrite("tests.integration.field.support")
