#!/bin/bash
# A real Kubernetes cluster for tests, which begins with one node. It has its own network, mounts, processes and control groups, no route
# out, and pulls no image. It changes no setting of the machine. Tested on Debian 12 with control groups of version 1.
#
# Needs root, and these programs on PATH:
#
#   apt-get install --no-install-recommends containerd runc containernetworking-plugins iptables busybox-static openssl
#   micromamba create -y -p TOOLS -c conda-forge kubernetes-server=1.34.3 kubernetes-client=1.34.3 kubernetes-helm etcd coredns
#
#   one-node.sh start DIR                     returns when the node is ready
#   one-node.sh image DIR NAME [PROGRAM...]   makes the image NAME, such as tools:1, of busybox and these programs
#   one-node.sh add DIR NAME...               adds nodes with these images, which share the network of the first
#   one-node.sh run DIR COMMAND...            runs a command on the node, such as kubectl or helm
#   one-node.sh restart DIR SERVER            kills and starts one server, such as kubelet
#   one-node.sh stop DIR                      ends all of it; DIR keeps the logs
#
# DIR/log/audit has the requests of service accounts. The node ends by itself after LIFETIME seconds (default: 3600).
set -euo pipefail
umask 022

node=10.88.0.1 pods=10.88.0.0/24 services=10.96.0.0/24
script=$(realpath "$0")
[ $# -ge 2 ] || { sed -n '2,17s/^# \?//p' "$script" >&2; exit 2; }
command=$1 dir=$(realpath -m "$2")
shift 2
export KUBECONFIG=$dir/kubeconfig KUBECACHEDIR=$dir/cache
export HELM_CACHE_HOME=$dir/cache HELM_CONFIG_HOME=$dir/cache HELM_DATA_HOME=$dir/cache
unset http_proxy https_proxy all_proxy HTTP_PROXY HTTPS_PROXY ALL_PROXY

fail() {
    echo "$*" >&2
    exit 1
}

# Repeats a command until it succeeds, for at most so many seconds.
within() {
    local seconds=$1 end=$((SECONDS + $1)) said
    shift
    until said=$("$@" 2>&1); do
        [ "$SECONDS" -lt "$end" ] || fail "not within $seconds s: $*: $said (logs: $dir/log)"
        sleep 0.5
    done
}

# Prints the id of the node's first process. Fails if it has ended, also if another process has its id by now.
first_process() {
    local pid
    pid=$(cat "$dir/pid" 2> /dev/null) && grep -qzxF "$dir" "/proc/$pid/cmdline" 2> /dev/null && echo "$pid"
}

on_node() {
    local pid
    # A command on the node can use this script, too.
    if grep -qzxF "$dir" /proc/1/cmdline; then
        "$@"
        return
    fi
    pid=$(first_process) || fail "no node runs in $dir"
    # shellcheck disable=SC2016 # The inner shell expands these.
    nsenter --target "$pid" --mount --net --pid --uts --ipc --cgroup sh -c 'cd "$0"; exec "$@"' "$PWD" "$@"
}

# Prints the directory of this process in each hierarchy of control groups.
own_groups() {
    local names path point
    while IFS=: read -r _ names path; do
        if [ -z "$names" ]; then
            point=$(findmnt -rn -t cgroup2 -o TARGET | head -n 1)
        else
            point=$(findmnt -rn -t cgroup -O "${names%%,*}" -o TARGET | head -n 1)
        fi
        [ -z "$point" ] || echo "$point${path%/}"
    done < /proc/self/cgroup
}

# The node's groups lie below those of the caller, so that its limits hold for them, too.
enter_groups() {
    local parent group file
    for parent in $(own_groups); do
        group=$parent/one-node-$$
        mkdir "$group"
        echo "$group" >> "$dir/groups"
        for file in cpuset.cpus cpuset.mems; do
            [ ! -e "$group/tasks" ] || [ ! -e "$group/$file" ] || cat "$parent/$file" > "$group/$file"
        done
        echo "$BASHPID" > "$group/cgroup.procs"
    done
}

write_keys() {
    local key=(-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes) token
    openssl req -x509 "${key[@]}" -days 2 -subj /CN=one-node -keyout "$dir/ca.key" -out "$dir/ca.crt" 2> /dev/null
    # rustls refuses a server that shows the certificate of an authority as its own.
    openssl req -x509 "${key[@]}" -days 2 -subj /CN=api -keyout "$dir/api.key" -out "$dir/api.crt" \
        -CA "$dir/ca.crt" -CAkey "$dir/ca.key" -addext basicConstraints=CA:FALSE \
        -addext "subjectAltName=IP:$node,IP:${services%.*}.1" 2> /dev/null
    openssl ecparam -name prime256v1 -genkey -noout -out "$dir/accounts.key"
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" > "$dir/tokens.csv"
    cat > "$KUBECONFIG" << END
apiVersion: v1
kind: Config
clusters: [{name: one, cluster: {server: "https://$node:6443", certificate-authority: $dir/ca.crt}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: one, context: {cluster: one, user: admin}}]
current-context: one
END
    chmod 600 "$KUBECONFIG" "$dir/tokens.csv"
}

write_settings() {
    mkdir -p "$dir/cni"
    cat > "$dir/cni/10-pods.conflist" << END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "$pods", "gateway": "$node", "routes": [{"dst": "$services"}]}}]}
END
    # Without CAP_SYS_RESOURCE, as in some virtual machines, nobody can lower oom_score_adj.
    cat > "$dir/containerd.toml" << END
version = 2
root = "$dir/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:test"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$dir/cni" }
END
    # It knows the names of the cluster only, and forwards no question.
    cat > "$dir/Corefile" << END
.:53 {
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG one
    }
}
END
    cat > "$dir/audit.yaml" << END
apiVersion: audit.k8s.io/v1
kind: Policy
rules: [{level: Metadata, userGroups: ["system:serviceaccounts"], omitStages: [RequestReceived]}]
END
    cat > "$dir/kubelet.yaml" << END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupDriver: cgroupfs
failSwapOn: false
oomScoreAdj: 0
protectKernelDefaults: true
resolvConf: ""
clusterDNS: [$node]
clusterDomain: cluster.local
volumePluginDir: /var/lib/kubelet/flex
volumeStatsAggPeriod: 5s
# Never evict a pod or delete an image, however full the machine is.
evictionHard: {memory.available: "0%", nodefs.available: "0%", imagefs.available: "0%"}
imageGCHighThresholdPercent: 100
END
}

# What each node has for itself.
own_directories() {
    local point setting
    for point in /run /var/lib /var/log; do mount -t tmpfs tmpfs "$point"; done
    # The kubelet insists on these values, which hold for the whole machine. It gets files that have them.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        point=/run/$(basename "${setting%=*}")
        echo "${setting#*=}" > "$point"
        mount --bind "$point" "/proc/sys/${setting%=*}"
    done
}

# Gives the node its own view of the machine. All of it ends with the namespaces.
isolate() {
    local point type options setting
    # A copy of another program's mount would keep it alive after that program has unmounted it.
    findmnt -rn -o TARGET,FSTYPE | tac | while read -r point type; do
        [[ $type != @(fuse*|nsfs|overlay) || $dir/ == "${point%/}"/* ]] || umount -cil "$point" || true
    done
    # Mounted anew, each hierarchy begins at the node's group.
    findmnt -rn -t cgroup,cgroup2 -o TARGET,FSTYPE,FS-OPTIONS > "$dir/hierarchies"
    umount -l /sys
    mount -t sysfs sysfs /sys
    grep -q '^/sys/fs/cgroup ' "$dir/hierarchies" || mount -t tmpfs tmpfs /sys/fs/cgroup
    while read -r point type options; do
        mkdir -p "$point"
        mount -t "$type" -o "$options" "$type" "$point"
    done < "$dir/hierarchies"
    own_directories
    # Nor does it need the kernel's log.
    mount --bind /dev/null /dev/kmsg
    # Mounts of a CSI driver have to reach the kubelet. They do not leave this namespace.
    mount --make-rshared /
    hostname one
    ip link set lo up
    ip link add pods type bridge
    ip address add "$node/${pods#*/}" dev pods
    ip link set pods up
    ip route add "$services" dev pods
    echo 1 > /proc/sys/net/ipv4/ip_forward
}

# Starts a server, on the node.
serve() {
    local name=$1 with=()
    case $name in
        etcd) with=(--data-dir /var/lib/etcd) ;;
        containerd) with=(--config "$dir/containerd.toml") ;;
        coredns) with=(-conf "$dir/Corefile") ;;
        kube-apiserver)
            with=(--etcd-servers http://127.0.0.1:2379 --advertise-address "$node" --service-cluster-ip-range "$services"
                --tls-cert-file "$dir/api.crt" --tls-private-key-file "$dir/api.key" --token-auth-file "$dir/tokens.csv"
                --service-account-key-file "$dir/accounts.key" --service-account-signing-key-file "$dir/accounts.key"
                --service-account-issuer one-node --authorization-mode RBAC --allow-privileged
                --kubelet-preferred-address-types InternalIP
                --audit-policy-file "$dir/audit.yaml" --audit-log-path "$dir/log/audit")
            ;;
        kube-controller-manager)
            with=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 --root-ca-file "$dir/ca.crt"
                --service-account-private-key-file "$dir/accounts.key" --flex-volume-plugin-dir /var/lib/kubelet/flex)
            ;;
        kube-scheduler) with=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0) ;;
        # The size of the table of connections is a setting of the whole machine.
        kube-proxy) with=(--kubeconfig "$KUBECONFIG" --conntrack-max-per-core 0 --oom-score-adj 0) ;;
        kubelet) with=(--kubeconfig "$KUBECONFIG" --config "$dir/kubelet.yaml" --node-ip "$node") ;;
        *) fail "no such server: $name" ;;
    esac
    setsid "$name" "${with[@]}" < /dev/null >> "$dir/log/$name" 2>&1 &
    echo $! > "/run/$name.pid"
}

# Makes an image of busybox, and of programs with their libraries. Its default command waits for ever.
make_image() {
    local name=$1 work program library layer
    shift
    work=$(mktemp -d -p "$dir")
    mkdir -p "$work"/root/{bin,etc,tmp}
    chmod 1777 "$work/root/tmp"
    for program in $(busybox --list); do [ "$program" = busybox ] || ln -s busybox "$work/root/bin/$program"; done
    for program in /bin/busybox "$@"; do
        cp --remove-destination "$program" "$work/root/bin/"
        for library in $(ldd "$program" 2> /dev/null | grep -o '/[^ ]*'); do cp --parents -L "$library" "$work/root"; done
    done
    tar --create --file "$work/layer.tar" --directory "$work/root" .
    layer=$(sha256sum < "$work/layer.tar")
    cat > "$work/config.json" << END
{"architecture": "$(dpkg --print-architecture)", "os": "linux", "config": {"Env": ["PATH=/bin"], "Cmd": ["sleep", "inf"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:${layer%% *}"]}}
END
    echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$name\"], \"Layers\": [\"layer.tar\"]}]" \
        > "$work/manifest.json"
    mkdir -p "$dir/images"
    tar --create --file "$dir/images/${name//\//-}" --directory "$work" manifest.json config.json layer.tar
    rm -r "$work"
    on_node ctr --namespace k8s.io images import "$dir/images/${name//\//-}"
}

start() {
    local name
    for name in etcd kube-apiserver kubelet kubectl coredns containerd runc iptables busybox openssl; do
        command -v "$name" > /dev/null || fail "$name is missing: see the beginning of $script"
    done
    [[ $dir/ != /@(run|var/lib|var/log)/* ]] || fail "the node cannot see $dir: choose another directory"
    [ ! -e "$dir/groups" ] || fail "$dir is in use: stop it first"
    mkdir -p "$dir/log"
    write_keys
    write_settings
    trap stop EXIT
    (
        enter_groups
        exec setsid unshare --mount --net --pid --uts --ipc --cgroup --fork --kill-child bash "$script" first "$dir"
    ) < /dev/null > "$dir/log/first" 2>&1 &
    within 30 test -e "$dir/isolated"
    within 60 on_node ctr version
    make_image localhost/pause:test > /dev/null
    within 120 on_node kubectl get --raw /readyz
    on_node bash "$script" serve "$dir" kube-controller-manager kube-scheduler kubelet kube-proxy coredns
    within 120 on_node kubectl wait --for condition=Ready node/one --timeout 5s
    within 60 on_node kubectl get serviceaccount/default configmap/kube-root-ca.crt
    trap - EXIT
    echo "the node is ready after $SECONDS s"
}

# The first process of the node. When it ends, the kernel ends all others, and removes the mounts and the network.
first() {
    local pid
    # This is still the machine's /proc, so it has the id by which the machine knows this process.
    read -r pid _ < /proc/self/stat
    echo "$pid" > "$dir/pid"
    mount -t proc proc /proc
    isolate
    serve etcd
    serve containerd
    serve kube-apiserver
    touch "$dir/isolated"
    sleep "${LIFETIME:-3600}" &
    wait $!
}

# Starts further nodes, on the first one. They end with it. Each gets ports, pod addresses and control groups of its own.
add() {
    local name number=0 own group file
    for name; do
        own=$dir/nodes/$name number=$((number + 1))
        mkdir -p "$own/cni"
        sed "s|\"gateway\"|\"rangeStart\": \"${pods%.*}.$((100 + 50 * number))\", \"rangeEnd\": \"${pods%.*}.$((149 + 50 * number))\", &|" \
            "$dir/cni/10-pods.conflist" > "$own/cni/10-pods.conflist"
        sed "s|$dir|$own|" "$dir/containerd.toml" > "$own/containerd.toml"
        printf '%s\n' "$(cat "$dir/kubelet.yaml")" "port: $((10300 + number))" "healthzPort: 0" "cgroupRoot: /$name" > "$own/kubelet.yaml"
        while read -r group _; do
            mkdir "$group/$name"
            for file in cpuset.cpus cpuset.mems; do [ ! -e "$group/$file" ] || cat "$group/$file" > "$group/$name/$file"; done
        done < "$dir/hierarchies"
        setsid unshare --mount --pid --uts --ipc --fork --kill-child bash "$script" further "$dir" "$name" \
            < /dev/null > "$dir/log/$name" 2>&1 &
    done
    for name; do within 180 kubectl wait --for condition=Ready "node/$name" --timeout 5s; done
}

# The first process of a further node.
further() {
    local own=$dir/nodes/$1 image
    mount -t proc proc /proc
    umount --lazy /run /var/lib /var/log
    own_directories
    mount --make-rshared /
    hostname "$1"
    containerd --config "$own/containerd.toml" &
    within 60 ctr version
    for image in "$dir"/images/*; do ctr --namespace k8s.io images import "$image"; done
    kubelet --kubeconfig "$KUBECONFIG" --config "$own/kubelet.yaml" --node-ip "$node" &
    wait $!
}

stop() {
    local pid group
    [ -e "$dir/groups" ] || return 0
    if pid=$(first_process); then
        kill -KILL "$pid"
        within 60 test ! -e "/proc/$pid"
    fi
    while read -r group; do
        [ ! -d "$group" ] || within 30 find "$group" -depth -type d -exec rmdir {} +
    done < "$dir/groups"
    rm -rf --one-file-system "$dir"/{groups,pid,isolated,containerd,cache,images,nodes}
}

case $command in
    start | stop | first) "$command" ;;
    add) on_node bash "$script" start-further "$dir" "$@" ;;
    start-further) add "$@" ;;
    further) further "$@" ;;
    image) make_image "$@" ;;
    run) on_node "$@" ;;
    serve) for name in "$@"; do serve "$name"; done ;;
    restart)
        # shellcheck disable=SC2016 # The inner shell expands these.
        on_node sh -c 'pid=$(cat "/run/$0.pid") && kill -KILL "$pid" && while [ -e "/proc/$pid" ]; do sleep 0.1; done' "$1"
        on_node bash "$script" serve "$dir" "$1"
        ;;
    *) fail "no such command: $command" ;;
esac
