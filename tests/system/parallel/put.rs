//! Puts that fill several chunks at once.

use crate::HANG;
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, within};
use client::{Code, WriteFromError};
use common::wire::client_master::Policy;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::mpsc;
use std::task::{Context, Waker};

const MIB: u64 = 1 << 20;

#[test]
fn a_put_keeps_four_chains_busy_and_names_only_a_complete_file() {
    let c = TestCluster::start(1, 4);
    // A window of at most 32 MiB could not span four such chunks if they were written in order.
    let policy = Policy { replication: Some(1), chunk_bytes: Some(16 * MIB), ..Policy::default() };
    c.runtime.block_on(c.client.admin().set_policy(b"/", policy)).unwrap();
    // The period is no divisor of a block, so a misplaced block differs.
    let mut data = seeded(MIB as usize + 7, 1).repeat(112);
    let length = data.len() as u64;
    let source = c.scratch().join("source");
    std::fs::write(&source, &data).unwrap();

    // A put rightly stays with one chunk while other tests make it as slow as a slow link.
    let writer = within(HANG, || {
        c.runtime.block_on(async {
            let file = File::open(&source).unwrap();
            let mut writer = c.client.put(b"/f");
            writer.write(&data[..5]).await.unwrap();
            writer.write_from(5..length, move |block, at| file.read_exact_at(block, at)).await.unwrap();
            let busy = writer.busy_chunks_max();
            ensure(busy >= 4, || format!("only {busy} chains were busy")).map(|()| writer)
        })
    });
    assert_eq!(c.runtime.block_on(c.client.stat(b"/f")).unwrap_err().code(), Some(Code::NotFound));
    c.runtime.block_on(writer.finish(0o644, 0, false)).unwrap();

    c.runtime.block_on(async {
        // The source ends too early.
        let file = File::open(&source).unwrap();
        let mut writer = c.client.put(b"/f");
        let range = length - 18 * MIB..length + 40 * MIB;
        let short = writer.write_from(range, move |block, at| file.read_exact_at(block, at)).await;
        assert!(matches!(short, Err(WriteFromError::Source(_))), "{short:?}");
        assert_eq!(writer.finish(0o644, 0, false).await.unwrap_err().code(), Some(Code::BadArgument));

        // A write is cancelled while it has the bytes of an earlier one.
        let mut writer = c.client.put(b"/f");
        writer.write(&data[..5]).await.unwrap();
        let is_cancelled = {
            let write = std::pin::pin!(writer.write(&data[5..]));
            write.poll(&mut Context::from_waker(Waker::noop())).is_pending()
        };
        assert!(is_cancelled);
        assert_eq!(writer.finish(0o644, 0, false).await.unwrap_err().code(), Some(Code::BadArgument));

        // The call is cancelled while its source hangs.
        let (_release, released) = mpsc::channel::<()>();
        let mut writer = c.client.put(b"/f");
        let hanging =
            writer.write_from(0..length, move |_, _| released.recv().map_err(std::io::Error::other));
        assert!(tokio::time::timeout(std::time::Duration::ZERO, hanging).await.is_err());
        assert_eq!(writer.finish(0o644, 0, false).await.unwrap_err().code(), Some(Code::BadArgument));
    });
    assert!(c.runtime.block_on(c.client.read("/f")).unwrap() == data);

    // The command stores long ranges on both sides of a hole.
    let sparse = File::create(&source).unwrap();
    data.truncate(40 * MIB as usize + 3);
    data[20 * MIB as usize..22 * MIB as usize].fill(0);
    sparse.write_all_at(&data[..20 * MIB as usize], 0).unwrap();
    sparse.write_all_at(&data[22 * MIB as usize..], 22 * MIB).unwrap();
    c.done(c.scratch(), &["put", "source", "/sparse"]);
    assert!(c.runtime.block_on(c.client.read("/sparse")).unwrap() == data);

    // This file claims to be empty.
    c.ok(&["put", "/proc/version", "/version"]);
    assert_eq!(
        c.runtime.block_on(c.client.read("/version")).unwrap(),
        std::fs::read("/proc/version").unwrap()
    );
}
