//! A frame is eight decimal digits of length, a newline and the body: the payload, or `CK=sum TS=time AUTH=user DT=payload`.

use std::io::Read;

const REQUEST_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read the request: {0}")]
    Io(#[from] std::io::Error),
    #[error("a frame must begin with eight digits and a newline")]
    Header,
    #[error("a request of {0} bytes exceeds the limit of {REQUEST_BYTES_MAX}")]
    TooLarge(usize),
    #[error("the request has a checksum; start wikid with --key, or set AUTHTYPE=NONE in maui.cfg")]
    NoKey,
    #[error("the checksum is wrong or missing; --key must be the key that Maui was built with")]
    Checksum,
}

/// CRC-16/XMODEM of the text, mixed with the key in four Feistel rounds. Too weak for authentication.
fn checksum(text: &str, key: u32) -> String {
    const ROUND_KEYS: [(u32, u32); 4] = [
        (0xcba4_e531, 0x12be_4590),
        (0x5371_58eb, 0xab54_ce58),
        (0x145c_dc3c, 0x6954_c7a6),
        (0x0d3f_deb2, 0x15a2_ca46),
    ];
    const XMODEM: crc::Crc<u16> = crc::Crc::<u16>::new(&crc::CRC_16_XMODEM);
    let round = |(left, right): (u32, u32), (first, second): (u32, u32)| {
        let (high, low) = ((right ^ first) >> 16, (right ^ first) & 0xffff);
        let squares = low.pow(2).wrapping_add(!high.pow(2)).rotate_left(16);
        (right, left ^ (squares ^ second).wrapping_add(low * high))
    };
    let (left, right) = ROUND_KEYS.into_iter().fold((XMODEM.checksum(text.as_bytes()).into(), key), round);
    format!("{left:08x}{right:08x}")
}

/// Reads one frame and returns its payload.
pub fn read(mut source: impl Read, key: Option<u32>) -> Result<String, Error> {
    let mut header = [0; 9];
    source.read_exact(&mut header)?;
    let length = str::from_utf8(&header)
        .ok()
        .and_then(|header| header.strip_suffix('\n')?.parse().ok())
        .ok_or(Error::Header)?;
    if length > REQUEST_BYTES_MAX {
        return Err(Error::TooLarge(length));
    }
    let mut body = vec![0; length];
    source.read_exact(&mut body)?;
    let body = String::from_utf8_lossy(&body);
    match (body.strip_prefix("CK=").and_then(|rest| rest.split_once(' ')), key) {
        (None, None) => Ok(body.into()),
        (Some(_), None) => Err(Error::NoKey),
        (Some((sum, signed)), Some(key)) if sum == checksum(signed, key) => {
            Ok(signed.split_once("DT=").ok_or(Error::Checksum)?.1.into())
        }
        _ => Err(Error::Checksum),
    }
}

pub fn encode(payload: &str, key: Option<u32>, now: u64) -> String {
    let signed = key.map(|key| {
        let signed = format!("TS={now} AUTH=root DT={payload}");
        format!("CK={} {signed}", checksum(&signed, key))
    });
    let body = signed.as_deref().unwrap_or(payload);
    format!("{:08}\n{body}", body.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_checksum_is_the_one_that_maui_sends() {
        let frame = encode("CMD=GETNODES ARG=0:ALL", Some(42), 1_798_196_730);
        assert_eq!(frame, "00000069\nCK=17eae2a6a0abe474 TS=1798196730 AUTH=root DT=CMD=GETNODES ARG=0:ALL");
        assert!(matches!(read(frame.as_bytes(), Some(43)), Err(Error::Checksum)));
        assert!(matches!(read(frame.as_bytes(), None), Err(Error::NoKey)));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]
        #[test]
        fn whole_frames_are_read_and_cut_ones_refused(payload in "CMD=.{0,40}", key: Option<u32>, cut: prop::sample::Index) {
            let frame = encode(&payload, key, 1).into_bytes();
            prop_assert_eq!(read(&frame[..], key).unwrap(), payload);
            prop_assert!(read(&frame[..cut.index(frame.len())], key).is_err());
        }
    }
}
