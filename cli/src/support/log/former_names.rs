//! Lets filters in `CAIRN_LOG` use the names that crates and modules had in earlier releases.

/// Former log targets (crates and modules), with their current names.
const RENAMED_TARGETS: &[(&str, &str)] = &[
    ("gateway", "mount"),
    ("gateway_s3", "s3"),
    ("cairn::log", "cairn::support::log"),
    ("cairn::s3", "cairn::servers::s3"),
    ("chunkserver::callers_file", "chunkserver::control::callers_file"),
    ("chunkserver::dir", "chunkserver::directory"),
    ("chunkserver::disk", "chunkserver::io::disk"),
    ("chunkserver::enrolment", "chunkserver::control::enrolment"),
    ("chunkserver::heartbeat", "chunkserver::control::heartbeat"),
    ("chunkserver::last_scrub", "chunkserver::directory::last_scrub"),
    ("chunkserver::links", "chunkserver::shard::outgoing"),
    ("chunkserver::local", "chunkserver::shard::direct_read"),
    ("chunkserver::master_state_file", "chunkserver::control::master_state_file"),
    ("chunkserver::moved_disk", "chunkserver::control::moved_disk"),
    ("chunkserver::net", "chunkserver::shard::incoming"),
    ("chunkserver::renewal", "chunkserver::control::certificate"),
    ("client::abandoned", "client::file::abandoned"),
    ("client::certify", "client::masters::certificate"),
    ("client::clones", "client::layout::clones"),
    ("client::credentials", "client::masters::credentials"),
    ("client::local", "client::chunk::direct_read"),
    ("client::master_list", "client::masters::master_list"),
    ("client::reports", "client::metadata::length_reports"),
    ("client::tokio_file", "client::file::tokio_file"),
    ("common_net::here", "common_net::connection::local_socket"),
    ("common_net::local_socket", "common_net::connection::local_socket"),
    ("common_net::serve", "common_net::connection"),
    ("gateway::contents", "mount::view::invalidation"),
    ("gateway::deferred_attrs", "mount::pending::new_file_attrs"),
    ("gateway::errno", "mount::kernel::errno"),
    ("gateway::filesystem", "mount::operations"),
    ("gateway::given", "mount::pending::new_file_attrs"),
    ("gateway::mount_state", "mount::view::invalidation"),
    ("gateway::remote_changes", "mount::view::invalidation"),
    ("gateway::shared", "mount::view::invalidation"),
    ("gateway::write_behind", "mount::pending::sender"),
    ("gateway_s3::keys", "s3::auth::keys"),
    ("gateway_s3::record", "s3::http::record"),
    ("gateway_s3::tls", "s3::http::tls"),
    ("master::closing", "master::certificates::enable"),
    ("master::dashboard", "master_dashboard"),
    ("master::founding", "master::certificates::founding"),
    ("master::handover", "master::tasks::handover"),
    ("master::http::dashboard", "master_dashboard"),
    ("master::joined", "master::tasks::join_group"),
    ("master::leader_tasks", "master::tasks"),
    ("master::membership", "master::tasks::membership"),
    ("master::raft::hung", "master::raft::disk_watchdog"),
    ("master::raft::room", "master::raft::disk_space"),
    ("master::raft::stock", "master::raft::segment_pool"),
    ("master::rotation", "master::certificates::rotation"),
    ("master::rpc::delegations", "master::leader::delegation_waits"),
    ("master::rules", "master::tasks::version_upgrade"),
    ("master::steward", "master::tasks"),
    ("ops::drill", "ops_drills::drill"),
    ("ops::hard_disk", "ops_drills::hard_disk"),
];

/// Replaces former module names in a log filter. The longest match wins.
pub fn with_current_names(filter: &str) -> String {
    let translate = |directive: &str| {
        let rest_after = |former: &str| {
            directive.strip_prefix(former).filter(|rest| rest.is_empty() || rest.starts_with([':', '[', '=']))
        };
        let fitting =
            RENAMED_TARGETS.iter().filter_map(|(former, present)| Some((*present, rest_after(former)?)));
        match fitting.min_by_key(|(_, rest)| rest.len()) {
            // A filter matches the beginning of a name, so `gateway` also meant `gateway_s3`.
            Some(("mount", rest)) if !filter.contains("gateway_s3") => format!("mount{rest},s3{rest}"),
            Some((present, rest)) => format!("{present}{rest}"),
            None => directive.to_owned(),
        }
    };
    filter.split(',').map(translate).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn filters_can_have_former_names() {
        let filters = [
            ("warn,gateway=debug", "warn,mount=debug,s3=debug"),
            ("gateway_s3=off,gateway=info", "s3=off,mount=info"),
            ("gateway::write_behind=debug,gateway_s3::sweep", "mount::pending::sender=debug,s3::sweep"),
            ("master::dashboard::guard=off", "master_dashboard::guard=off"),
            ("client=debug,chunkserver::directory=off", "client=debug,chunkserver::directory=off"),
        ];
        for (given, used) in filters {
            assert_eq!(with_current_names(given), used);
        }
    }

    #[test]
    fn each_former_name_leads_to_a_module_that_exists() {
        for (_, present) in RENAMED_TARGETS {
            let (name, module) = present.split_once("::").unwrap_or((present, "lib"));
            let folder = if name == "cairn" { "cli".into() } else { name.replace('_', "/") };
            let file = format!("../{folder}/src/{}.rs", module.replace("::", "/"));
            assert!(Path::new(env!("CARGO_MANIFEST_DIR")).join(&file).exists(), "{present}: no {file}");
        }
    }
}
