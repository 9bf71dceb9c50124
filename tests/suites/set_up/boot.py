"""A machine boots while its cluster has no quorum."""

from machines import eventually
from machines.cluster import assert_healthy, create_cluster

STATUS = "systemctl show --value --property StatusText regent"


def boot_without_a_quorum(network):
    m1, m2, m3 = create_cluster(network)
    m2.cut_off()
    m3.cut_off()
    eventually(m1.run, f"{STATUS} | grep 'cannot reach a quorum'")

    m1.shut_down()
    m1.power_on()
    eventually(m1.run, "systemctl is-active regent-agent@one; systemctl list-jobs | grep 'No jobs'")
    m1.run(f"{STATUS} | grep '^waiting: .*quorum'")

    # Upgrades rely on a restart that returns only when the node serves. The agent does not wait for that.
    m1.fails("timeout 20 systemctl restart regent")
    m1.run("timeout 60 systemctl restart regent-agent@one")
    m1.fails("systemctl is-active regent", "activating")

    m2.connect()
    m3.connect()
    eventually(m1.run, f"systemctl is-active regent; {STATUS} | grep -x serving")
    eventually(assert_healthy, m1, m2, m3)

    # The last saves of a shutdown need the node.
    m1.stop_units()
    steps = m1.run("journalctl --sync; journalctl --output cat _PID=1")
    assert steps.rindex("Stopped regent-agent@one") < steps.rindex("Stopping regent.service"), steps
