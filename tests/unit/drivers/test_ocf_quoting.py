"""Attribute values in the XML output of the emulated commands."""

from xml.etree.ElementTree import fromstring

import pytest

from hamgr.drivers.ocf.quoting import quoted

pytestmark = pytest.mark.quick


def test_parser_restores_a_quoted_value():
    value = "a<b>&amp;\"'\t\n\r é"
    assert fromstring(f"<node name={quoted(value)}/>").attrib == {"name": value}
