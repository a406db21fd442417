"""The fuzz targets by name."""

from tests.fuzz.heartbeats import Receiver, Victim
from tests.fuzz.messages import MessageVictim
from tests.fuzz.records import RecordVictim

TARGETS: dict[str, type[Receiver]] = {
    "wire": Receiver,
    "engine": Victim,
    "records": RecordVictim,
    "messages": MessageVictim,
}
