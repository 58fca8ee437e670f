//! The demo's images: the heat simulation's input plate, and its result in colour.
//!
//! Invariant: a file's dimensions, depth and length are validated before use.

use std::fs::File;
use std::io::BufWriter;
use std::path::Path;

use crate::error::Error;

/// An 8-bit greyscale image.
#[derive(Debug, PartialEq, Eq)]
pub struct GreyImage {
    pub width: usize,
    pub height: usize,
    /// The pixels, in row-major order.
    pub pixels: Vec<u8>,
}

/// Bitmaps of the letters on the plate: nine rows of seven bits each.
const LETTERS: [[u8; 9]; 3] = [
    [0b0111110, 0b1100011, 0b1100000, 0b1100000, 0b0111110, 0b0000011, 0b0000011, 0b1100011, 0b0111110],
    [0b0111110, 0b1100011, 0b1100000, 0b1100000, 0b0111110, 0b0000011, 0b0000011, 0b1100011, 0b0111110],
    [0b0111110, 0b0011100, 0b0011100, 0b0011100, 0b0011100, 0b0011100, 0b0011100, 0b0011100, 0b0111110],
];

/// Neither a heat source nor a sink: `heat` holds only white and black pixels constant.
const LUKEWARM: u8 = 40;

impl GreyImage {
    /// A lukewarm plate with hot letters and a cold left edge.
    pub fn plate(width: usize, height: usize) -> Self {
        let mut plate = Self { width, height, pixels: vec![LUKEWARM; width * height] };
        plate.pixels.chunks_mut(width).for_each(|row| row[0] = 0);
        // 3 letters of 7 cells, 2 between them, 3 at each side; 9 cells high, 3 above and below.
        let cell = (width / 31).min(height / 15).max(1);
        for (at, letter) in LETTERS.iter().enumerate() {
            for (row, bits) in letter.iter().enumerate() {
                for column in (0..7).filter(|column| bits >> (6 - column) & 1 == 1) {
                    plate.heat_cell((3 + at * 9 + column) * cell, (3 + row) * cell, cell);
                }
            }
        }
        plate
    }

    fn heat_cell(&mut self, left: usize, top: usize, size: usize) {
        for y in top..(top + size).min(self.height) {
            let row = &mut self.pixels[y * self.width..(y + 1) * self.width];
            let (from, to) = (left.min(row.len()), (left + size).min(row.len()));
            row[from..to].fill(255);
        }
    }

    /// Encodes the image as a binary PGM file.
    pub fn to_pgm(&self) -> Vec<u8> {
        let mut file = format!("P5\n{} {}\n255\n", self.width, self.height).into_bytes();
        file.extend(&self.pixels);
        file
    }

    /// Decodes a PGM file, binary (P5) or plain (P2), of up to 65,535 levels.
    pub fn from_pgm(file: &[u8]) -> Result<Self, Error> {
        let bad =
            |why: &str| Error::check(format!("the picture must be a PGM file, but {why}"), preview(file));
        let mut rest = file;
        let magic = next_token(&mut rest).ok_or_else(|| bad("it is empty"))?;
        let mut number = |what| {
            next_token(&mut rest).and_then(|token| token.parse::<usize>().ok()).ok_or_else(|| bad(what))
        };
        let width = number("it tells no width")?;
        let height = number("it tells no height")?;
        let levels = number("it tells no depth")?;
        let count = width.checked_mul(height).filter(|count| (1..=1 << 28).contains(count));
        let count = count.ok_or_else(|| bad("its size makes no sense"))?;
        if !(1..=65_535).contains(&levels) {
            return Err(bad("its depth makes no sense"));
        }
        let scaled = |value: usize| u8::try_from(value.min(levels) * 255 / levels).unwrap_or(255);
        let pixels: Vec<u8> = match (magic.as_str(), levels) {
            // One whitespace byte ends the header, and `next_token` has consumed it.
            ("P5", ..=255) => rest.iter().take(count).map(|byte| scaled(usize::from(*byte))).collect(),
            ("P5", _) => {
                let pairs = rest.as_chunks::<2>().0.iter().take(count);
                pairs.map(|pair| scaled(usize::from(u16::from_be_bytes(*pair)))).collect()
            }
            ("P2", _) => {
                std::iter::from_fn(|| next_token(&mut rest)?.parse().ok()).take(count).map(scaled).collect()
            }
            _ => return Err(bad("it is of another kind")),
        };
        if pixels.len() < count {
            return Err(bad("it ends too early"));
        }
        Ok(Self { width, height, pixels })
    }

    /// The checksum that `heat` prints: the sum of the pixels, weighted by position.
    pub fn heat_checksum(&self) -> u64 {
        let weighted =
            (0u64..).zip(&self.pixels).map(|(index, pixel)| u64::from(*pixel) * (index % 65_521 + 1));
        weighted.fold(0, u64::wrapping_add)
    }

    /// Writes the image as a PNG file with a heat colour map.
    pub fn write_png(&self, path: &Path) -> Result<(), Error> {
        let what = format!("write {}", path.display());
        let file = File::create(path).map_err(Error::io(&what))?;
        let (width, height) = (u32::try_from(self.width), u32::try_from(self.height));
        let (Ok(width), Ok(height)) = (width, height) else {
            return Err(Error::check("the picture must be of a size that PNG knows", what));
        };
        let mut encoder = png::Encoder::new(BufWriter::new(file), width, height);
        encoder.set_color(png::ColorType::Rgb);
        encoder.set_depth(png::BitDepth::Eight);
        let colours: Vec<u8> = self.pixels.iter().flat_map(|pixel| heat_colour(*pixel)).collect();
        let written = encoder.write_header().and_then(|mut writer| {
            writer.write_image_data(&colours)?;
            writer.finish()
        });
        written.map_err(|error| Error::io(&what)(std::io::Error::other(error)))
    }
}

/// The colour map: from black through red and yellow to white.
fn heat_colour(heat: u8) -> [u8; 3] {
    let third = |from: u32| u8::try_from((u32::from(heat) * 3).saturating_sub(from).min(255)).unwrap_or(255);
    [third(0), third(255), third(510)]
}

/// Consumes the next token of a PGM header and one whitespace byte after it, skipping comments.
fn next_token(rest: &mut &[u8]) -> Option<String> {
    const WORD_BYTES_MAX: usize = 20;
    loop {
        let start = rest.iter().position(|byte| !byte.is_ascii_whitespace())?;
        *rest = &rest[start..];
        if rest[0] != b'#' {
            break;
        }
        let end = rest.iter().position(|byte| *byte == b'\n')?;
        *rest = &rest[end..];
    }
    let end = rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len());
    let token = rest.get(..end).filter(|token| token.len() <= WORD_BYTES_MAX)?;
    *rest = rest.get(end + 1..).unwrap_or(&[]);
    String::from_utf8(token.to_vec()).ok()
}

fn preview(file: &[u8]) -> String {
    let start = String::from_utf8_lossy(&file[..file.len().min(40)]).escape_debug().to_string();
    format!("{} bytes: {start}", file.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plate_comes_back_from_its_file() {
        let plate = GreyImage::plate(310, 150);
        let hot = plate.pixels.iter().filter(|pixel| **pixel == 255).count();
        assert!(hot > 310 * 150 / 20 && hot < 310 * 150 / 2, "{hot} hot points");
        assert_eq!(GreyImage::from_pgm(&plate.to_pgm()).unwrap(), plate);
    }

    #[test]
    fn the_checksum_weighs_points_by_their_place() {
        let picture = GreyImage { width: 3, height: 1, pixels: vec![1, 0, 2] };
        assert_eq!(picture.heat_checksum(), 1 + 2 * 3);
    }

    #[test]
    fn plain_deep_and_commented_files_are_read() {
        let plain = GreyImage::from_pgm(b"P2 # plain\n# size\n2 2\n100\n0 50\n100 25\n").unwrap();
        assert_eq!(plain.pixels, [0, 127, 255, 63]);
        let deep = GreyImage::from_pgm(b"P5 1 2 65535\n\xff\xff\x80\x00").unwrap();
        assert_eq!(deep.pixels, [255, 127]);
    }

    #[test]
    fn what_is_no_picture_is_refused() {
        let files: [&[u8]; 8] = [
            b"",
            b"P5",
            b"P6 1 1 255\nabc",
            b"P5 2 2 255\nabc",
            b"P5 0 2 255\n",
            b"P5 99999999 99999999 255\n",
            b"P5 1 1 0\na",
            b"P2 2 1 9\n1 x\n",
        ];
        for file in files {
            assert!(GreyImage::from_pgm(file).is_err(), "{:?}", String::from_utf8_lossy(file));
        }
    }

    #[test]
    fn colours_go_from_black_to_white() {
        assert_eq!((heat_colour(0), heat_colour(255)), ([0, 0, 0], [255, 255, 255]));
        assert_eq!(heat_colour(85), [255, 0, 0]);
    }
}
