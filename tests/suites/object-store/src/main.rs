//! Runs the integration suite of `object_store` on the bucket that `AWS_BUCKET` names, and deletes all
//! objects in it. `run.sh` starts a cluster for that.

use object_store::aws::{AmazonS3Builder, Checksum, S3CopyIfNotExists};
use object_store::integration;

/// Runs tests one after another, and prints their names.
macro_rules! run {
    ($($test:ident($($argument:expr),*);)*) => {
        $(
            println!("  {}", stringify!($test));
            integration::$test($($argument),*).await;
        )*
    };
}

#[tokio::main]
async fn main() -> object_store::Result<()> {
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    rustls::crypto::ring::default_provider().install_default().expect("it is the first one");
    let signed = AmazonS3Builder::from_env()
        .with_allow_http(true)
        .with_copy_if_not_exists(S3CopyIfNotExists::Multipart);
    let unsigned = signed.clone().with_unsigned_payload(true).with_checksum_algorithm(Checksum::SHA256);
    for (name, builder) in [("signed bodies", signed), ("unsigned bodies with checksums", unsigned)] {
        println!("{name}");
        let store = &builder.build()?;
        // Some of these expect an empty store, so their order matters.
        run! {
            put_get_delete_list(store);
            list_uses_directories_correctly(store);
            list_paginated(store, store);
            list_with_offset_exclusivity(store);
            list_with_delimiter(store);
            rename_and_copy(store);
            copy_if_not_exists(store);
            copy_rename_nonexistent_object(store);
            stream_get(store);
            multipart(store, store);
            multipart_with_opts(store, store);
            multipart_put_part_out_of_order(store, store);
            multipart_race_condition(store, true);
            multipart_out_of_order(store);
            get_opts(store);
            put_opts(store, true);
            put_get_attributes(store);
        }
    }
    println!("all have passed");
    Ok(())
}
