//! The token: from a file or the environment, and never into any output.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use crate::failure::Failure;

const LONGEST: usize = 8192;

pub(super) struct Token {
    secret: String,
    /// For errors.
    pub(super) source: &'static str,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token from {}", self.source)
    }
}

impl Token {
    pub(super) fn find(file: Option<&Path>) -> Result<Option<Self>, Failure> {
        let Some(path) = file else {
            let given = std::env::var_os("HANDOVER_TOKEN").unwrap_or_default();
            return Self::of(given.as_encoded_bytes(), "HANDOVER_TOKEN");
        };
        let mut bytes = Vec::new();
        let read =
            File::open(path).and_then(|file| file.take(LONGEST as u64 + 1).read_to_end(&mut bytes));
        // The path is not quoted: people put the token itself there.
        read.map_err(|error| {
            Failure::usage(format!(
                "--token-file cannot be read: {error}; give the path of a file that holds the token"
            ))
        })?;
        let empty = || Failure::usage("--token-file is empty: put the token into it");
        Self::of(&bytes, "--token-file")?.ok_or_else(empty).map(Some)
    }

    fn of(bytes: &[u8], source: &'static str) -> Result<Option<Self>, Failure> {
        let text = decoded(bytes);
        let secret = text.trim_start_matches('\u{feff}').trim();
        if bytes.len() > LONGEST || !secret.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
            return Err(Failure::usage(format!(
                "{source} holds no token: a token is one line of printable ASCII, such as the \
                 output of `handover keygen`"
            )));
        }
        Ok((!secret.is_empty()).then(|| Self { secret: secret.to_owned(), source }))
    }

    pub(super) fn header(&self) -> String {
        format!("Bearer {}", self.secret)
    }

    /// A server that is no admin may quote the request.
    pub(super) fn hidden_in(&self, text: &str) -> String {
        // A very short one is found in ordinary words, and replacing it there would give it away.
        if self.secret.len() < 8 { text.to_owned() } else { text.replace(&self.secret, "[token]") }
    }
}

/// PowerShell's `>` writes UTF-16.
fn decoded(bytes: &[u8]) -> String {
    let unit = match bytes {
        [0xff, 0xfe, ..] | [_, 0, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, _, ..] => u16::from_be_bytes,
        _ => return String::from_utf8_lossy(bytes).into_owned(),
    };
    let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
    String::from_utf16_lossy(&units)
}
