"""The requests that are filled in from templates say what was asked for."""

from ipaddress import ip_address

import pytest
from pyroute2.netlink.rtnl.ifaddrmsg import ifaddrmsg

from hamgr.adapters.net import messages
from hamgr.adapters.net.rtnetlink import PROTOCOL, InterfaceAddress

pytestmark = pytest.mark.quick

# These contain the byte of "%" and the bytes of the placeholders.
ADDRESSES = pytest.mark.parametrize("text", ["37.161.163.164", "2001:db8::a5a5:a5a5:2525"])


def decoded(request: bytes):
    message = ifaddrmsg(request)
    message.decode()
    assert message["header"]["length"] == len(request)
    return message


@ADDRESSES
def test_addition(text):
    address = ip_address(text)
    message = decoded(messages.add_address(address.packed, 70_000, 37))
    assert (message["index"], message["prefixlen"]) == (70_000, address.max_prefixlen)
    assert (message.get_attr("IFA_LOCAL"), message.get_attr("IFA_PROTO")) == (text, PROTOCOL)
    lifetimes = message.get_attr("IFA_CACHEINFO")
    assert lifetimes["ifa_valid"] == 37
    assert lifetimes["ifa_preferred"] == (37 if address.version == 4 else 0)


@ADDRESSES
def test_removal_of_a_copy(text):
    address = ip_address(text)
    message = decoded(messages.remove_copy(InterfaceAddress(address.packed, 24, 7)))
    assert (message["index"], message["prefixlen"], message.get_attr("IFA_LOCAL")) == (7, 24, text)
    assert message.get_attr("IFA_ADDRESS") == (text if address.version == 4 else None)
