//! The two sockets by which the kubelet finds and calls the driver. A successor replaces each atomically.

use super::registration;
use super::service::NodeService;
use crate::records::private_directory;
use crate::rpc;
use anyhow::{Context, ensure};
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio::task::JoinHandle;

struct Socket {
    path: PathBuf,
    /// The inode of the socket that this process has bound at `path`, and the task that serves it.
    listener: Option<(u64, JoinHandle<()>)>,
}

impl Socket {
    fn is_own(&self) -> bool {
        self.listener
            .as_ref()
            .is_some_and(|(inode, _)| fs::metadata(&self.path).is_ok_and(|file| file.ino() == *inode))
    }

    fn take_over(&mut self, serve: impl FnOnce(UnixListener) -> JoinHandle<()>) -> anyhow::Result<()> {
        // The kubelet ignores names that begin with a dot.
        let new = self.path.with_file_name(format!(".{:08x}", rand::random::<u32>()));
        let bind = || {
            let listener = UnixListener::bind(&new)?;
            fs::set_permissions(&new, fs::Permissions::from_mode(0o600))?;
            let inode = fs::metadata(&new)?.ino();
            fs::rename(&new, &self.path)?;
            io::Result::Ok((inode, serve(listener)))
        };
        let own = bind().with_context(|| format!("listen at {}", self.path.display()))?;
        self.listener.replace(own).inspect(|(_, task)| task.abort());
        Ok(())
    }
}

pub struct KubeletSockets {
    driver: String,
    service: Arc<NodeService>,
    csi: Socket,
    registration: Socket,
}

impl KubeletSockets {
    pub fn new(kubelet: &Path, driver: &str, service: Arc<NodeService>) -> anyhow::Result<KubeletSockets> {
        let registry = kubelet.join("plugins_registry");
        ensure!(
            registry.is_dir(),
            "{} does not exist: set kubeletDir to the kubelet's directory",
            registry.display()
        );
        let calls = private_directory(kubelet.join("plugins").join(driver))?.join("csi.sock");
        let [calls, registration] =
            [calls, registry.join(format!("{driver}.sock"))].map(|path| Socket { path, listener: None });
        Ok(KubeletSockets { driver: driver.into(), service, csi: calls, registration })
    }

    /// Replaces both sockets, unless this process already owns them.
    pub fn take_over(&mut self) -> anyhow::Result<()> {
        if self.csi.is_own() && self.registration.is_own() {
            return Ok(());
        }
        self.csi.take_over(|listener| tokio::spawn(rpc::serve(listener, self.service.clone())))?;
        let answer = registration::response_body(&self.driver, &self.csi.path);
        self.registration.take_over(|listener| tokio::spawn(registration::serve(listener, answer)))?;
        tracing::info!("this process answers the kubelet");
        Ok(())
    }

    /// Removes the sockets that no successor has replaced. A successor that races with this binds them again.
    pub fn release(self) {
        for socket in [self.registration, self.csi].iter().filter(|socket| socket.is_own()) {
            let _ = fs::remove_file(&socket.path);
        }
    }
}
