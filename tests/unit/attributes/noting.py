"""Agents that tell each other by heartbeats what ZooKeeper does not carry, on one thread."""

from random import Random

from msgspec.structs import replace

from hamgr.attributes.gossip import ZK_WRITE_GRACE, AttributeGossip
from hamgr.model.events import HeartbeatReceived
from hamgr.model.heartbeat import Echo, Heartbeat
from hamgr.model.types import MILLISECOND, SECOND, Instant
from tests.unit.adapters.pairs import heartbeat
from tests.unit.attributes.sharing import Node, Records

BEAT = 100 * MILLISECOND
NOTICED = 2 * SECOND
"""How long a node takes ZooKeeper for connected after that was cut."""
SOON = (ZK_WRITE_GRACE + NOTICED) // BEAT + 2
"""Beats after which a value has come, whoever lacks ZooKeeper."""


class Member:
    """One node's attributes, with the agent that sends and hears."""

    def __init__(self, name: str, clock: Instant) -> None:
        self.attributes, self.clock = Node(name), clock
        self.incarnation, self.connected, self.cut_at, self.boots = 0, True, -NOTICED, 0
        self.restart()

    def boot(self) -> None:
        """Switch the machine off and on."""
        self.boots += 1
        self.restart()

    def restart(self) -> None:
        """Start another agent, which knows what the one before kept."""
        name, disk = self.attributes.name, self.attributes.disk
        self.attributes = Node(name, disk, boot=f"boot-{self.boots}")
        self.incarnation += 1
        self.notes = AttributeGossip(name, self.attributes)
        self.post = self.notes.intercept(lambda event: None)
        self.heard: dict[str, Echo] = {}


class Cluster:
    """Three of them: heartbeats every 100 ms, and ZooKeeper beside."""

    def __init__(self, *cut: str, loss: float = 0, seed: int = 0) -> None:
        self.now, self.sent, self.expired = 0, list[Heartbeat](), ""
        self.zookeeper, self.dice, self.loss = Records(), Random(seed), loss
        self.mute: set[tuple[str, str]] = set()
        """Who is not heard by whom."""
        self.members = {
            name: Member(name, number * 10**15) for number, name in enumerate(("n1", "n2", "n3"), 1)
        }
        for name in cut:
            self.connect(name, False)
        self.beat(SOON)

    def __getitem__(self, name: str) -> Node:
        return self.members[name].attributes

    def connect(self, name: str, connected: bool) -> None:
        member = self.members[name]
        if member.connected and not connected:
            member.cut_at = self.now
        member.connected = connected

    def beat(self, times: int = 1) -> None:
        for _ in range(times):
            self.now += BEAT
            for sender in self.members.values():
                for name, receiver in self.members.items():
                    if sender is not receiver:
                        self.say(sender, name, receiver)
            self.carry()

    def say(self, sender: Member, to: str, receiver: Member) -> None:
        sound = sender.connected or self.now - sender.cut_at < NOTICED
        said = sender.notes.add(
            to,
            replace(
                heartbeat(sender.attributes.name),
                incarnation=sender.incarnation,
                zk_usable=sound,
                expired=sender.attributes.name == self.expired,
                sent=sender.clock + self.now,
                echo=sender.heard.get(to),
            ),
        )
        self.sent.append(said)
        if self.dice.random() >= self.loss and (said.sender, to) not in self.mute:
            receiver.post(HeartbeatReceived(heartbeat=said))
            receiver.heard[said.sender] = Echo(said.incarnation, 1, said.sent, True)

    def carry(self) -> None:
        self.zookeeper.carry(*(one.attributes for one in self.members.values() if one.connected))
