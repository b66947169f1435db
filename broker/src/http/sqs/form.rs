//! Splits a query string or a form into decoded names and values.
//!
//! Decoding returns bytes. A decoder that replaced invalid UTF-8 would alter a message and what its signature covers.
//! The fuzz targets include this file by path, so it must import nothing from the broker.

/// Returns the decoded pairs of `input`. A name without `=` has an empty value.
pub fn pairs(input: &[u8]) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    let fields = input.split(|&byte| byte == b'&');
    fields.filter(|field| !field.is_empty()).map(|field| {
        let mut halves = field.splitn(2, |&byte| byte == b'=');
        let mut next = || decode(halves.next().unwrap_or_default());
        (next(), next())
    })
}

/// Decodes `+` and `%XX`. A `%` that two hexadecimal digits do not follow stands for itself.
fn decode(input: &[u8]) -> Vec<u8> {
    let spaced = Vec::from_iter(input.iter().map(|&byte| if byte == b'+' { b' ' } else { byte }));
    percent_encoding::percent_decode(&spaced).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_decoded_to_bytes_and_broken_ones_are_kept() {
        let found: Vec<_> = pairs(b"a=1+2%2b%FF&&b&c=%4=%zz%").collect();
        let expected: [(&[u8], &[u8]); 3] = [(b"a", b"1 2+\xff"), (b"b", b""), (b"c", b"%4=%zz%")];
        assert_eq!(found, expected.map(|(name, value)| (name.to_vec(), value.to_vec())));
    }
}
