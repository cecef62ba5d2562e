//! Writes log lines to a file or a standard stream.

use crate::limits::WRITE_RETRY;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;

/// An open file to which whole lines are written, without a buffer.
#[derive(Debug)]
pub struct Stream {
    file: File,
    /// The last write failed in the middle of a line.
    is_torn: bool,
}

impl Stream {
    /// Takes an open file.
    pub fn new(file: File) -> Self {
        Self { file, is_torn: false }
    }

    /// Opens standard error, without the standard library's lock. A write that blocks would hold that lock, and every
    /// `eprintln!` would wait for it.
    ///
    /// # Errors
    ///
    /// The process has no file descriptor left.
    pub fn stderr() -> io::Result<Self> {
        Ok(Self::new(io::stderr().as_fd().try_clone_to_owned()?.into()))
    }

    /// Opens standard output, without the standard library's lock and buffer.
    ///
    /// # Errors
    ///
    /// The process has no file descriptor left.
    pub fn stdout() -> io::Result<Self> {
        Ok(Self::new(io::stdout().as_fd().try_clone_to_owned()?.into()))
    }

    /// The file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Writes a line, with its line feed. If the line before was cut off by an error, this one begins on a new line.
    pub fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.is_torn {
            self.write_all(b"\n")?;
            self.is_torn = false;
        }
        self.write_all(line)
    }

    fn write_all(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let total_bytes = bytes.len();
        while !bytes.is_empty() {
            match self.file.write(bytes) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) => bytes = &bytes[written..],
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // The program that started this one may have made the stream non-blocking.
                Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(WRITE_RETRY),
                Err(error) => {
                    let has_begun = bytes.len() < total_bytes;
                    self.is_torn |= has_begun;
                    return Err(error);
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_after_one_that_was_cut_off_begins_on_a_new_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut stream = Stream::new(file.reopen().unwrap());
        stream.write(b"whole\n").unwrap();
        stream.write(b"cut").unwrap();
        stream.is_torn = true;
        stream.write(b"next\n").unwrap();
        stream.write(b"after\n").unwrap();
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), "whole\ncut\nnext\nafter\n");
    }
}
