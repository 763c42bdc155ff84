//! Keeps the masters' addresses in the credential file up to date, so it survives changes of the group.

use super::Masters;
use crate::masters::certificate::CredentialOnDisk;
use common::ClusterId;
use common::wire::client_master::MasterRequest;
use common_net::task::spawn_blocking;
use common_net::{CredentialFile, change_private};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// How long a closing client may wait for the first list of masters.
const FIRST_LIST_TIMEOUT: Duration = Duration::from_millis(200);
/// An idle client sends a request this often, to learn of new masters.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Updates the credential file whenever the group of masters changes, until the client is dropped. Releases
/// `first` after the first check.
pub(crate) async fn refresh_addresses(weak: Weak<Masters>, mut first: Option<Arc<OwnedMutexGuard<()>>>) {
    let Some(mut members) = weak.upgrade().map(|masters| masters.group.members()) else { return };
    loop {
        let limit = if first.is_some() { FIRST_LIST_TIMEOUT } else { POLL_INTERVAL };
        let learned = tokio::time::timeout(limit, members.changed()).await;
        let Some(masters) = weak.upgrade() else { return };
        if learned.is_ok() {
            let addrs = members.borrow_and_update().clone();
            if let Err(error) = masters.record_masters(addrs).await {
                // Users may not be allowed to change a file that they share.
                tracing::debug!(error, "the client's file keeps the earlier addresses of the masters");
            }
        } else if first.is_none() {
            // The answer does not matter. The request names no file, so that limited clients may send it.
            let _ = masters.ask(MasterRequest::Orphans { files: vec![] }).await;
        }
        first = None;
    }
}

impl Masters {
    /// Writes the addresses of all masters to the credential file, if they have changed.
    async fn record_masters(&self, masters: Vec<String>) -> Result<(), String> {
        let Some(path) = self.certificate.file() else { return Ok(()) };
        let CredentialOnDisk { path, text, .. } = CredentialOnDisk::read(path).await?;
        let cluster = self.cluster();
        if with_masters(&text, cluster, &masters)?.is_none() {
            return Ok(());
        }
        // The file's addresses may go through NAT, and the masters' own addresses be unreachable from here.
        if !self.is_any_reached(&masters).await {
            return Err("no master answers at its own address".into());
        }
        let change = move |text: &str| with_masters(text, cluster, &masters);
        let written = spawn_blocking(move || change_private(&path, change)).await;
        written.map_err(std::io::Error::other).flatten().map(drop).map_err(|error| error.to_string())
    }

    /// Whether a list of masters may replace a saved one. After a move, the leader may still list old addresses.
    pub(crate) async fn is_any_reached(&self, masters: &[String]) -> bool {
        for addr in masters {
            if self.identity_of(addr).await.is_some() {
                return true;
            }
        }
        false
    }
}

/// The credential file's text with the list of masters updated; `None` if nothing changes. Host names are
/// kept, since programs find the file by them. Comments survive if the list is on one line.
fn with_masters(text: &str, cluster: ClusterId, masters: &[String]) -> Result<Option<String>, String> {
    let mut file = CredentialFile::parse(text)?;
    if u64::from_str_radix(&file.cluster, 16) != Ok(cluster.0) {
        return Err("it is of another cluster".into());
    }
    let before = file.masters.clone();
    file.masters.retain(|addr| masters.contains(addr) || addr.parse::<SocketAddr>().is_err());
    file.masters.extend(masters.iter().filter(|addr| !before.contains(addr)).cloned());
    if file.masters == before {
        return Ok(None);
    }
    let whole = toml::to_string(&file).map_err(|error| error.to_string())?;
    let is_list = |line: &&str| line.starts_with("masters = [") && line.ends_with(']');
    Ok(Some(match (text.lines().find(is_list), whole.lines().find(is_list)) {
        (Some(old), Some(new)) => text.replacen(old, new, 1),
        _ => whole,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId(0xaa);

    #[test]
    fn only_the_masters_of_a_file_are_replaced() {
        let masters = ["10.0.0.2:1".to_owned(), "10.0.0.3:1".to_owned()];
        let with = |text: &str| with_masters(text, CLUSTER, &masters).unwrap();
        let by_hand = "# mine\ncluster = \"aa\"\nmasters = [\"10.0.0.1:1\"]\npath = \"/p\"\n";
        let new = by_hand.replace("\"10.0.0.1:1\"", "\"10.0.0.2:1\", \"10.0.0.3:1\"");
        assert_eq!(with(by_hand).as_ref(), Some(&new));
        assert_eq!(with(&new), None);
        let lines = with("cluster = \"aa\"\nmasters = [\n  \"10.0.0.1:1\",\n]\n").unwrap();
        let lines = CredentialFile::parse(&lines).unwrap();
        assert_eq!((&lines.masters[..], &lines.cluster[..]), (&masters[..], "aa"));
        assert!(with_masters(by_hand, ClusterId(0xab), &masters).is_err());
    }

    #[test]
    fn a_file_is_still_found_by_the_host_name_in_it() {
        let masters = ["10.0.0.2:1".to_owned()];
        let before = "cluster = \"aa\"\nmasters = [\"host:1\", \"10.0.0.1:1\"]\n";
        let new = with_masters(before, CLUSTER, &masters).unwrap().unwrap();
        assert_eq!(CredentialFile::parse(&new).unwrap().masters, ["host:1", "10.0.0.2:1"]);
        assert_eq!(with_masters(&new, CLUSTER, &masters).unwrap(), None);
    }
}
