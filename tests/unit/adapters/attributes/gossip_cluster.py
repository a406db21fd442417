"""A simulated cluster that replicates attributes through heartbeats and a fake ZooKeeper."""

from random import Random

from msgspec.structs import replace

from hamgr.adapters.attributes.gossip import ZK_WRITE_GRACE, AttributeGossip
from hamgr.model.events import HeartbeatReceived
from hamgr.model.heartbeat import Echo, Heartbeat
from hamgr.model.types import MILLISECOND, SECOND, Instant
from tests.support.heartbeats import heartbeat
from tests.unit.adapters.attributes.fakes import Node, Records

BEAT = 100 * MILLISECOND
NOTICED = 2 * SECOND
"""How long a node needs to notice that it has lost ZooKeeper."""
SOON = (ZK_WRITE_GRACE + NOTICED) // BEAT + 2
"""Number of heartbeats after which an update has arrived, even without ZooKeeper."""


class Member:
    """One node with its attributes and its gossip."""

    def __init__(self, name: str, clock: Instant) -> None:
        self.attributes, self.clock = Node(name), clock
        self.incarnation, self.connected, self.cut_at, self.boots = 0, True, -NOTICED, 0
        self.restart()

    def boot(self) -> None:
        """Reboot the node."""
        self.boots += 1
        self.restart()

    def restart(self) -> None:
        """Restart the agent, keeping the attribute file."""
        name, disk = self.attributes.name, self.attributes.disk
        self.attributes = Node(name, disk, boot=f"boot-{self.boots}")
        self.incarnation += 1
        self.gossip = AttributeGossip(name, self.attributes)
        self.post = self.gossip.intercept(lambda event: None)
        self.echoes: dict[str, Echo] = {}


class Cluster:
    """Three nodes with heartbeats every 100 ms. The nodes in `cut` start without ZooKeeper."""

    def __init__(self, *cut: str, loss: float = 0, seed: int = 0) -> None:
        self.now, self.sent, self.expired = 0, list[Heartbeat](), ""
        self.zookeeper, self.random, self.loss = Records(), Random(seed), loss
        self.mute: set[tuple[str, str]] = set()
        """The (sender, receiver) pairs whose heartbeats are dropped."""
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
                        self.send(sender, name, receiver)
            self.carry()

    def send(self, sender: Member, to: str, receiver: Member) -> None:
        zk_usable = sender.connected or self.now - sender.cut_at < NOTICED
        message = sender.gossip.add(
            to,
            replace(
                heartbeat(sender.attributes.name),
                incarnation=sender.incarnation,
                zk_usable=zk_usable,
                expired=sender.attributes.name == self.expired,
                sent=sender.clock + self.now,
                echo=sender.echoes.get(to),
            ),
        )
        self.sent.append(message)
        if self.random.random() >= self.loss and (message.sender, to) not in self.mute:
            receiver.post(HeartbeatReceived(heartbeat=message))
            receiver.echoes[message.sender] = Echo(message.incarnation, 1, message.sent, True)

    def carry(self) -> None:
        self.zookeeper.carry(
            *(member.attributes for member in self.members.values() if member.connected)
        )
