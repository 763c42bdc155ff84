//! Programs that use a cluster through `object_store`.

use crate::support::shared_cluster::SharedClient;
use cairn_store::CairnStore;
use client::Quota;
use client::objects::{Content, Put};
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, integration};

fn start() -> (SharedClient, CairnStore) {
    let c = SharedClient::new();
    let store = c.runtime.block_on(async {
        let data = c.cluster.path("data");
        let missing = CairnStore::open(&c.client, &data).await.unwrap_err();
        assert!(matches!(missing, Error::NotFound { .. }), "{missing}");
        c.client.mkdir(data.as_bytes(), false, 0o755).await.unwrap();
        CairnStore::open(&c.client, &data).await.unwrap()
    });
    (c, store)
}

#[test]
fn the_integration_suite_of_object_store_passes() {
    let (c, store) = start();
    c.runtime.block_on(async {
        // Some of these expect an empty store, so their order matters.
        integration::put_get_delete_list(&store).await;
        integration::list_uses_directories_correctly(&store).await;
        integration::list_with_offset_exclusivity(&store).await;
        integration::list_with_delimiter(&store).await;
        integration::rename_and_copy(&store).await;
        integration::copy_if_not_exists(&store).await;
        integration::copy_rename_nonexistent_object(&store).await;
        integration::stream_get(&store).await;
        integration::multipart_race_condition(&store, true).await;
        integration::multipart_out_of_order(&store).await;
        integration::get_opts(&store).await;
        integration::put_opts(&store, true).await;
        integration::put_get_attributes(&store).await;
        integration::get_nonexistent_object(&store, None).await.unwrap_err();
    });
}

#[test]
fn objects_are_files_and_failures_stay_with_their_path() {
    let (c, store) = start();
    c.runtime.block_on(async {
        let a = Path::from("dir/a");
        let b = Path::from("b");
        let data: Vec<u8> = (0..3_000_000_u32).map(|n| (n % 251) as u8).collect();
        c.client.write(c.path("data/dir/a"), &data).await.unwrap();
        c.client.bucket(&c.path("data")).put(b"empty/", Content::Empty, Put::default()).await.unwrap();
        let listed: Vec<_> = store.list(None).map_ok(|meta| meta.location).try_collect().await.unwrap();
        assert_eq!(listed, std::slice::from_ref(&a), "a directory is no object");
        assert!(matches!(store.head(&Path::default()).await, Err(Error::NotFound { .. })));

        let ranges = store.get_ranges(&a, &[2_999_990..4_000_000, 5..9]).await.unwrap();
        assert_eq!(ranges, [&data[2_999_990..], &data[5..9]]);
        store.get_ranges(&a, &[0..1, 3_000_000..3_000_001]).await.unwrap_err();

        store.copy(&a, &b).await.unwrap();
        let refused = store.rename_if_not_exists(&a, &b).await.unwrap_err();
        assert!(matches!(refused, Error::AlreadyExists { .. }), "{refused}");
        let file = c.client.lookup(&c.path("data/dir/a")).await.unwrap().file;
        let opened = store.get(&b).await.unwrap();
        store.rename(&a, &b).await.unwrap();
        assert_eq!(c.client.lookup(&c.path("data/b")).await.unwrap().file, file, "it was not copied");
        assert!(opened.bytes().await.unwrap() == data, "a reader keeps the replaced copy");

        let paths = [Path::from("x".repeat(2000)), b.clone()];
        let deleted: Vec<_> = store.delete_stream(stream::iter(paths).map(Ok).boxed()).collect().await;
        assert!(matches!(&deleted[..], [Err(Error::Generic { .. }), Ok(path)] if *path == b), "{deleted:?}");

        c.client
            .admin()
            .set_quota(&c.path("data"), Quota { bytes: Some(0), ..Default::default() })
            .await
            .unwrap();
        let mut upload = store.put_multipart(&b).await.unwrap();
        drop(upload.put_part(data.into()));
        let failed = upload.complete().await.unwrap_err();
        assert!(failed.to_string().contains("quota"), "{failed}");
        assert!(matches!(store.head(&b).await, Err(Error::NotFound { .. })));
    });
}
