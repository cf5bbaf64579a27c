//! Receives a cluster's alerts.

use anyhow::{Context, Result};
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

/// The only path that the server accepts. It stands for the secret in a webhook's URL.
pub const SECRET_PATH: &str = "/hooks/s3cr3t-path";

/// Starts an HTTP server. Returns its origin, and the messages that are posted to [`SECRET_PATH`].
pub fn listen() -> Result<(String, Receiver<Value>)> {
    listen_on("127.0.0.1")
}

/// Like [`listen`], on another IP address.
pub fn listen_on(ip: &str) -> Result<(String, Receiver<Value>)> {
    let listener = TcpListener::bind((ip, 0))?;
    let (sender, messages) = mpsc::channel();
    let origin = format!("http://{}", listener.local_addr()?);
    let serve = move |stream: TcpStream| -> Result<()> {
        // A sender with a broken link must not hold up the others.
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        let mut reader = BufReader::new(&stream);
        let head: Vec<String> =
            (&mut reader).lines().map_while(Result::ok).take_while(|l| !l.is_empty()).collect();
        let length =
            head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
        let message = serde_json::from_reader(reader.take(length.context("no length")?))?;
        let is_known = head[0].starts_with(&format!("POST {SECRET_PATH} "));
        let status = if is_known { sender.send(message).map(|()| "200 OK")? } else { "404 Not Found" };
        Ok(write!(&stream, "HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")?)
    };
    std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(serve(stream))));
    Ok((origin, messages))
}
