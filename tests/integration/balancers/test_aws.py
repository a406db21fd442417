"""The driver aws-elb with the real boto3, against moto's server."""

import itertools
import threading

import boto3
import pytest
from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import make_server

from tests.integration.balancers import support
from tests.integration.balancers.support import NODES, running_balancer
from tests.integration.field.support import wait_until
from tests.support.limitations import expect, known_limitation

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

THROTTLED = b"<ErrorResponse><Error><Code>Throttling</Code></Error></ErrorResponse>"


@pytest.fixture(scope="module")
def endpoint():
    """Serve moto, and throttle every fourth call."""
    moto, calls = DomainDispatcherApplication(create_backend_app), itertools.count(1)

    def application(environment, start_response):
        if next(calls) % 4:
            return moto(environment, start_response)
        # Otherwise the server can wait for more of the body, and the client for the answer's end.
        environment["wsgi.input"].read(int(environment.get("CONTENT_LENGTH") or 0))
        headers = [("Content-Type", "text/xml"), ("Content-Length", str(len(THROTTLED)))]
        start_response("400 Bad Request", headers)
        return [THROTTLED]

    server = make_server("127.0.0.1", 0, application)
    threading.Thread(target=server.serve_forever).start()
    yield f"http://127.0.0.1:{server.port}"
    server.shutdown()


@pytest.fixture
def connect(endpoint, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    return lambda name: boto3.Session().client(name, "eu-west-1", endpoint_url=endpoint)


def create_group(connect, name, protocol, target_type):
    vpc = connect("ec2").create_vpc(CidrBlock="10.0.0.0/16")["Vpc"]["VpcId"]
    answer = connect("elbv2").create_target_group(
        Name=name, Protocol=protocol, Port=8000, VpcId=vpc, TargetType=target_type
    )
    return answer["TargetGroups"][0]["TargetGroupArn"]


def targets(elb, arn):
    entries = elb.describe_target_health(TargetGroupArn=arn)["TargetHealthDescriptions"]
    return {each["Target"]["Id"] for each in entries if each["TargetHealth"]["State"] == "healthy"}


def attributes(elb, arn):
    entries = elb.describe_target_group_attributes(TargetGroupArn=arn)["Attributes"]
    return {each["Key"]: each["Value"] for each in entries}


def keys(endpoint, arn, more):
    backends = 'backends = { group = "app", port = 8000 }'
    return f'endpoint = "{endpoint}"\ntarget_group = "{arn}"\n{backends}\n{more}'


@pytest.mark.affected("driver:aws-elb")
def test_targets_follow_the_group_and_foreign_ones_stay(endpoint, connect):
    elb, arn = connect("elbv2"), create_group(connect, "web", "HTTP", "ip")
    elb.register_targets(TargetGroupArn=arn, Targets=[{"Id": "10.0.9.9", "Port": 8000}])
    with running_balancer("aws-elb") as balancer:
        balancer.start(keys(endpoint, arn, 'algorithm = "least-connections"\ndrain_timeout = "3s"'))
        balancer.wait_states(n1="up", n2="up", n3="up")
        assert targets(elb, arn) == {"10.0.9.9", *NODES.values()}
        assert balancer.details.problem == ""
        assert attributes(elb, arn).items() >= {
            ("load_balancing.algorithm.type", "least_outstanding_requests"),
            ("deregistration_delay.timeout_seconds", "3"),
        }
        (group,) = elb.describe_target_groups(TargetGroupArns=[arn])["TargetGroups"]
        assert (group["HealthCheckPort"], group["HealthCheckPath"]) == (
            "7412",
            "/groups/app/health",
        )
        balancer.up = {"n1": True, "n2": False}
        balancer.wait_states(n1="up", n2="out", n3="out")
        assert targets(elb, arn) == {"10.0.9.9", NODES["n1"]}
        balancer.up = dict.fromkeys(NODES, True)
        balancer.wait_states(n1="up", n2="up", n3="up")
        balancer.up = None
    assert targets(elb, arn) == {"10.0.9.9", *NODES.values()}


@known_limitation("L82")
def test_node_is_removed_while_the_balancer_is_stopped(endpoint, connect, monkeypatch):
    elb, arn = connect("elbv2"), create_group(connect, "stopped", "HTTP", "ip")
    with running_balancer("aws-elb") as balancer:
        balancer.start(keys(endpoint, arn, ""))
        balancer.wait_states(n1="up", n2="up", n3="up")
        assert balancer.act("stop").ok
        monkeypatch.setattr(support, "CONFIG", support.CONFIG.replace(', "n3"]', "]"))
        balancer.up = {"n1": True, "n2": False}
        balancer.start(keys(endpoint, arn, ""))
        balancer.wait_states(n1="up", n2="out")
        expect(targets(elb, arn) == {NODES["n1"]}, "the removed node is deregistered")


def test_target_of_a_removed_node_can_be_deregistered_by_hand(endpoint, connect):
    elb, arn = connect("elbv2"), create_group(connect, "former", "HTTP", "ip")
    former = [{"Id": "127.0.0.14", "Port": 8000}]
    elb.register_targets(TargetGroupArn=arn, Targets=former)
    with running_balancer("aws-elb") as balancer:
        balancer.start(keys(endpoint, arn, ""))
        balancer.wait_states(n1="up", n2="up", n3="up")
        elb.deregister_targets(TargetGroupArn=arn, Targets=former)
        balancer.up["n3"] = False
        balancer.wait_states(n1="up", n2="up", n3="out")
        assert targets(elb, arn) == {NODES["n1"], NODES["n2"]}


def test_network_balancer_with_instance_targets(endpoint, connect):
    elb, arn = connect("elbv2"), create_group(connect, "db", "TCP", "instance")
    launched = connect("ec2").run_instances(ImageId="ami-12c6146b", MinCount=3, MaxCount=3)
    ids = dict(zip(NODES, (each["InstanceId"] for each in launched["Instances"]), strict=True))
    more = "".join(f'instances.{node} = "{name}"\n' for node, name in ids.items())
    with running_balancer("aws-elb") as balancer:
        balancer.up["n1"] = False
        balancer.start(keys(endpoint, arn, f'protocol = "tcp"\nalgorithm = "ip-hash"\n{more}'))
        balancer.wait_states(n1="out", n2="up", n3="up")
        assert balancer.details.problem == ""
    assert targets(elb, arn) == {ids["n2"], ids["n3"]}
    assert attributes(elb, arn)["stickiness.type"] == "source_ip"


def test_missing_target_group_is_reported_and_does_not_fail_the_service(endpoint, connect):
    arn = "arn:aws:elasticloadbalancing:eu-west-1:123456789012:targetgroup/none/0123"
    with running_balancer("aws-elb") as balancer:
        balancer.start(keys(endpoint, arn, ""))
        wait_until(lambda: "TargetGroupNotFound" in balancer.details.problem, "the error appears")
        assert balancer.act("monitor").ok


def test_missing_sdk_fails_only_the_start(tmp_path, monkeypatch):
    (tmp_path / "boto3.py").write_text("raise ImportError('no boto3')")
    monkeypatch.syspath_prepend(tmp_path)
    arn = "arn:aws:elasticloadbalancing:eu-west-1:123456789012:targetgroup/none/0123"
    with running_balancer("aws-elb") as balancer:
        balancer.configure(keys("http://127.0.0.1:1", arn, ""))
        assert [balancer.act(each).ok for each in ("probe", "start", "stop")] == [True, False, True]
