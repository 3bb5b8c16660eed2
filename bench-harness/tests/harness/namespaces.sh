# Runs three agents, each in a network namespace of its own with a null server on its loopback.
# The coordinator reaches the agents over veth pairs, and cannot reach any server.
# The caller provides fresh network, mount and PID namespaces, which end all processes.
bench=$1
export CORELANE_BENCH_TOKEN=secret PATH="$PATH:/usr/sbin:/sbin"
mount -t tmpfs none /run
for n in 1 2 3; do
  ip netns add "agent$n"
  ip link add "veth$n" type veth peer name eth0 netns "agent$n"
  ip address add "10.0.$n.1/24" dev "veth$n"
  ip link set "veth$n" up
  ip -n "agent$n" address add "10.0.$n.2/24" dev eth0
  ip -n "agent$n" link set eth0 up
  ip -n "agent$n" link set lo up
  ip netns exec "agent$n" "$bench" floor http --port 9000 >&2 &
  ip netns exec "agent$n" "$bench" agent --listen "10.0.$n.2" >&2 &
  attempts=0
  until [ "$(ip netns exec "agent$n" ss -Hltn | wc -l)" -ge 2 ]; do
    attempts=$((attempts + 1))
    [ "$attempts" -lt 1200 ]
    sleep 0.1
  done
done
"$bench" run http://127.0.0.1:9000/ --agents 10.0.1.2,10.0.2.2,10.0.3.2 -n 90 -c 3 --timeout 2m --json -
