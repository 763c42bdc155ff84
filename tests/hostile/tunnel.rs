//! A TLS connection for code that reads and writes plain sockets.

use common_net::{Buffer, Credential, Decryptor, Expected, Tls, TlsError, sealed_len};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

/// Completes a handshake with a server. What is written to the result reaches the server encrypted, and the
/// result returns what the server sends.
pub fn secure(server: TcpStream, with: &Credential, expected: Expected) -> Result<TcpStream, TlsError> {
    let mut tls = Tls::client(with, expected)?;
    let mut received = vec![];
    let mut out = vec![];
    let mut part = [0; 4096];
    loop {
        let (taken, is_complete) = tls.step_handshake(&mut received, &mut out)?;
        received.drain(..taken);
        (&server).write_all(&out).unwrap();
        out.clear();
        if is_complete {
            break;
        }
        match (&server).read(&mut part).unwrap() {
            0 => return Err(TlsError::Broken("the server closed the connection".into())),
            len => received.extend(&part[..len]),
        }
    }
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let far = listener.accept().unwrap().0;
    let decryptor = Decryptor::new(&mut tls, &received);
    let to = server.try_clone().unwrap();
    let from = far.try_clone().unwrap();
    // Errors mean that one side has closed the connection.
    std::thread::spawn(move || {
        let _ = seal_all(from, &to, tls);
        let _ = to.shutdown(Shutdown::Write);
    });
    std::thread::spawn(move || {
        let _ = open_all(server, &far, decryptor);
        let _ = far.shutdown(Shutdown::Both);
    });
    Ok(near)
}

fn seal_all(mut from: TcpStream, mut to: &TcpStream, mut tls: Tls) -> std::io::Result<()> {
    let mut plain = vec![0; 1 << 16];
    let mut sealed = vec![0; sealed_len(plain.len()) + 1000];
    loop {
        let len = from.read(&mut plain)?;
        if len == 0 {
            return Ok(());
        }
        let Ok(len) = tls.seal(&plain[..len], &mut sealed) else { return Ok(()) };
        to.write_all(&sealed[..len])?;
    }
}

fn open_all(mut from: TcpStream, mut to: &TcpStream, mut tls: Decryptor<Buffer>) -> std::io::Result<()> {
    let mut plain = vec![0; 1 << 16];
    loop {
        tls.begin(plain.len(), false).map_err(std::io::Error::other)?;
        let len = tls.decrypt(&mut plain).map_err(std::io::Error::other)?;
        if len > 0 {
            to.write_all(&plain[..len])?;
            continue;
        }
        let mut space = tls.space(&mut plain, 1 << 16);
        let memory = space.buffer.as_deref_mut().unwrap_or(&mut plain);
        match from.read(&mut memory[space.range.clone()])? {
            0 => return Ok(()),
            len => tls.on_received(space, len),
        }
    }
}
