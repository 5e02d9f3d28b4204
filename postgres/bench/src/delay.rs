//! A proxy that stands in for the network between a worker and its database.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

/// Returns a URL like `server`, at which each answer of that server arrives `delay` later. The proxy
/// uses threads, because Tokio's timers round up to a millisecond.
pub(crate) fn in_front_of(server: &str, delay: Duration) -> Result<String> {
    let (user, address) =
        server.rsplit_once('@').context("SERVER needs a user, a host and a port")?;
    let (listener, address) = (TcpListener::bind("127.0.0.1:0")?, address.to_owned());
    let url = format!("{user}@{}", listener.local_addr()?);
    thread::spawn(move || {
        for client in listener.incoming() {
            if let Err(error) = client.and_then(|client| forward(client, &address, delay)) {
                eprintln!("the proxy cannot connect a client to {address}: {error}");
            }
        }
    });
    Ok(url)
}

fn forward(mut client: TcpStream, address: &str, delay: Duration) -> io::Result<()> {
    let mut server = TcpStream::connect(address)?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut requests, mut to_server) = (client.try_clone()?, server.try_clone()?);
    thread::spawn(move || {
        let _ = io::copy(&mut requests, &mut to_server);
        to_server.shutdown(Shutdown::Both)
    });
    let (read, answers) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(len @ 1..) = server.read(&mut buffer) {
            let _ = read.send((Instant::now() + delay, buffer[..len].to_vec()));
        }
    });
    thread::spawn(move || {
        for (due, answer) in answers {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            client.write_all(&answer)?;
        }
        client.shutdown(Shutdown::Both)
    });
    Ok(())
}
