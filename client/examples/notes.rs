#[tokio::main]
async fn main() -> client::Result<()> {
    let client = client::Client::open_cluster("./cairn-data").await?;
    client.write("/notes/today", "tea").await?;
    assert_eq!(client.read("/notes/today").await?, b"tea");
    client.close().await;
    Ok(())
}
