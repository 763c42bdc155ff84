//! The commands of remedies that depend on how the servers were installed.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Installation {
    /// The servers were started by hand, in containers, or by an unknown service manager.
    #[default]
    Other,
    /// `cairn up` has started them.
    Up,
    /// The servers are the services of the package.
    Systemd,
    Kubernetes,
}

impl Installation {
    /// A sentence on how to start servers of these kinds (`master`, `chunkserver`). `cairn up` can only restart all
    /// servers of a host, which stops the cluster unless it `can_spare_host`.
    pub(super) fn how_to_start(self, kinds: &[&str], there: &str, can_spare_host: bool) -> String {
        let each = |text: fn(&str) -> String, between| {
            Vec::from_iter(kinds.iter().map(|kind| text(kind))).join(between)
        };
        match self {
            Installation::Up if can_spare_host => format!("Type `cairn down` and then `cairn up --detach` {there}."),
            Installation::Up => format!(
                "This stops the whole cluster for a moment: type `cairn down` and then `cairn up --detach` {there}."
            ),
            Installation::Systemd => {
                format!("Type `systemctl restart {}` {there}.", each(|kind| format!("cairn-{kind}"), " "))
            }
            Installation::Kubernetes => {
                "`kubectl get pods -o wide` and `kubectl describe pod` show why a pod or its node does not run.".into()
            }
            Installation::Other => format!(
                "Start its container or service {there}, or type {}.",
                each(|kind| format!("`cairn {kind} --config FILE`"), " and ")
            ),
        }
    }

    /// The command that makes a data directory on a new disk. A name that a shell would interpret is left out.
    pub(super) fn how_to_make(self, dir: &str) -> String {
        let is_plain =
            dir.starts_with('/') && dir.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
        let dir = if is_plain { dir } else { "DIRECTORY" };
        match self {
            Installation::Systemd => format!("`install -d -o cairn -g cairn -m 700 {dir}`"),
            _ => format!("`mkdir -m 700 {dir}`"),
        }
    }
}
