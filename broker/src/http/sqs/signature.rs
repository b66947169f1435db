//! Parses a Signature Version 4, and builds the canonical request that it signs. `auth.rs` does the cryptography.
//!
//! ```text
//! Authorization: AWS4-HMAC-SHA256 Credential=KEY/DAY/REGION/sqs/aws4_request, SignedHeaders=a;b, Signature=HEX
//! ?X-Amz-Algorithm=...&X-Amz-Credential=...&X-Amz-Date=...&X-Amz-Expires=...&X-Amz-SignedHeaders=...&X-Amz-Signature=...
//! ```
//!
//! The fuzz targets include this file by path, so it must import nothing from the broker.

use super::form;

pub const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The longest validity of a presigned URL: seven days.
const EXPIRES_S_MAX: u32 = 7 * 24 * 3_600;
/// The maximum length of an access key, a region and a service name.
const SCOPE_PART_BYTES_MAX: usize = 128;
/// The maximum number of signed headers.
const SIGNED_HEADERS_MAX: usize = 64;
/// The maximum number of parameters in the query string of a signed request.
const QUERY_PARAMETERS_MAX: usize = 1_000;

/// The parts of a request that a signature covers, except for the body. Header names are in lower case.
pub struct RequestHead<'a> {
    pub method: &'a str,
    pub path: &'a str,
    pub query: &'a str,
    pub headers: Vec<(&'a str, &'a [u8])>,
}

/// A well-formed signature that has not been verified.
#[derive(Debug, PartialEq, Eq)]
pub struct Signature {
    pub access_key: String,
    pub region: String,
    pub service: String,
    /// The time of signing, in the shape `YYYYMMDDTHHMMSSZ`.
    pub timestamp: String,
    /// The validity of a presigned URL. `None` if the signature came in a header.
    pub expires_s: Option<u32>,
    pub tag: [u8; 32],
    /// Header names, separated by `;`, without repeats.
    signed_headers: String,
}

/// A sentence that says what is wrong with a signature.
#[derive(Debug, PartialEq, Eq)]
pub struct Malformed(pub &'static str);

/// The fields of either form, as sent.
#[derive(Default)]
struct Fields {
    algorithm: Option<String>,
    credential: Option<String>,
    timestamp: Option<String>,
    expires: Option<String>,
    signed_headers: Option<String>,
    tag: Option<String>,
}

impl Signature {
    /// Parses the signature of a request. Returns `None` if it has none.
    pub fn parse(head: &RequestHead<'_>) -> Result<Option<Self>, Malformed> {
        let presigned = Fields::from_query(head.query)?;
        let (fields, expires_s) = match (head.header("authorization")?, &presigned.tag) {
            (None, None) => return Ok(None),
            (Some(_), Some(_)) => {
                return Err(Malformed(
                    "A request may be signed in a header or in the query string, but not in both.",
                ));
            }
            (Some(header), None) => {
                (Fields::from_header(header, head.header("x-amz-date")?)?, None)
            }
            (None, Some(_)) => {
                let expires_s = presigned.expires.as_ref().and_then(|text| text.parse().ok());
                let expires_s = expires_s.filter(|&seconds| seconds <= EXPIRES_S_MAX);
                let error = Malformed("X-Amz-Expires must be a number of seconds, at most 604800.");
                (presigned, Some(expires_s.ok_or(error)?))
            }
        };
        let signature = Self::from_fields(fields, expires_s)?;
        signature.check_signed_headers(head)?;
        Ok(Some(signature))
    }

    fn from_fields(fields: Fields, expires_s: Option<u32>) -> Result<Self, Malformed> {
        if fields.algorithm.as_deref() != Some(ALGORITHM) {
            return Err(Malformed("The signing algorithm must be AWS4-HMAC-SHA256."));
        }
        let timestamp = fields.timestamp.filter(|text| is_timestamp(text));
        let timestamp =
            timestamp.ok_or(Malformed("X-Amz-Date must have the form YYYYMMDDTHHMMSSZ."))?;
        let credential = fields.credential.unwrap_or_default();
        let parts: Vec<_> = credential.splitn(5, '/').collect();
        let is_plain = |part: &&str| {
            part.len() <= SCOPE_PART_BYTES_MAX
                && part.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':')
        };
        let (&[access_key, day, region, service, "aws4_request"], true) =
            (&parts[..], parts.iter().all(is_plain))
        else {
            return Err(Malformed(
                "The credential must have the form KEY/YYYYMMDD/REGION/sqs/aws4_request.",
            ));
        };
        if day != &timestamp[..8] {
            return Err(Malformed("The day in the credential must be that of X-Amz-Date."));
        }
        let tag = fields.tag.and_then(|text| hex::decode(text).ok()?.try_into().ok());
        Ok(Self {
            access_key: access_key.to_owned(),
            region: region.to_owned(),
            service: service.to_owned(),
            timestamp,
            expires_s,
            tag: tag.ok_or(Malformed("The signature must be 64 hexadecimal digits."))?,
            signed_headers: fields.signed_headers.unwrap_or_default(),
        })
    }

    fn check_signed_headers(&self, head: &RequestHead<'_>) -> Result<(), Malformed> {
        let names: Vec<_> = self.signed_headers.split(';').take(SIGNED_HEADERS_MAX + 1).collect();
        // A repeated name would copy a large header into the canonical request many times.
        if names.len() > SIGNED_HEADERS_MAX
            || (1..names.len()).any(|at| names[..at].contains(&names[at]))
        {
            return Err(Malformed(
                "SignedHeaders must list at most 64 headers, each of them once.",
            ));
        }
        if !names.contains(&"host") || (self.expires_s.is_none() && !names.contains(&"x-amz-date"))
        {
            return Err(Malformed("SignedHeaders must include host and x-amz-date."));
        }
        // Otherwise a captured GetQueueAttributes could be sent again as a DeleteQueue.
        if head.header("x-amz-target")?.is_some() && !names.contains(&"x-amz-target") {
            return Err(Malformed("SignedHeaders must include x-amz-target."));
        }
        Ok(())
    }

    /// Returns the day of signing, as `YYYYMMDD`.
    pub fn day(&self) -> &str {
        &self.timestamp[..8]
    }

    /// Builds the canonical request. `body_hash` is the SHA-256 of the body, in hexadecimal.
    pub fn canonical_request(&self, head: &RequestHead<'_>, body_hash: &str) -> Vec<u8> {
        let mut headers = Vec::with_capacity(512);
        for name in self.signed_headers.split(';') {
            let values: Vec<_> = head.values(name).map(collapse_spaces).collect();
            headers.extend([name.as_bytes(), b":", &values.join(&b','), b"\n"].concat());
        }
        let lines = [
            head.method.as_bytes(),
            &canonical_path(head.path),
            &canonical_query(head.query),
            &headers,
            self.signed_headers.as_bytes(),
            body_hash.as_bytes(),
        ];
        lines.join(&b'\n')
    }
}

impl<'a> RequestHead<'a> {
    fn values(&self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        let matching = self.headers.iter().filter(move |header| header.0 == name);
        matching.map(|header| header.1)
    }

    fn header(&self, name: &str) -> Result<Option<&'a str>, Malformed> {
        let mut values = self.values(name).map(str::from_utf8);
        match (values.next(), values.next()) {
            (None, _) => Ok(None),
            (Some(Ok(value)), None) => Ok(Some(value)),
            _ => Err(Malformed(
                "Authorization, X-Amz-Date and X-Amz-Target must be text, and appear at most once.",
            )),
        }
    }
}

impl Fields {
    fn from_header(header: &str, timestamp: Option<&str>) -> Result<Self, Malformed> {
        let (algorithm, rest) = header.split_once(' ').unwrap_or((header, ""));
        let mut fields = Self {
            algorithm: Some(algorithm.to_owned()),
            timestamp: timestamp.map(str::to_owned),
            ..Self::default()
        };
        for (name, value) in rest.split([',', ' ']).filter_map(|part| part.split_once('=')) {
            match name {
                "Credential" => set_once(&mut fields.credential, value)?,
                "SignedHeaders" => set_once(&mut fields.signed_headers, value)?,
                "Signature" => set_once(&mut fields.tag, value)?,
                _ => {}
            }
        }
        Ok(fields)
    }

    fn from_query(query: &str) -> Result<Self, Malformed> {
        let mut fields = Self::default();
        for (count, (name, value)) in form::pairs(query.as_bytes()).enumerate() {
            if count == QUERY_PARAMETERS_MAX {
                return Err(Malformed("The query string has more than 1000 parameters."));
            }
            let field = match &name[..] {
                b"X-Amz-Algorithm" => &mut fields.algorithm,
                b"X-Amz-Credential" => &mut fields.credential,
                b"X-Amz-Date" => &mut fields.timestamp,
                b"X-Amz-Expires" => &mut fields.expires,
                b"X-Amz-SignedHeaders" => &mut fields.signed_headers,
                b"X-Amz-Signature" => &mut fields.tag,
                _ => continue,
            };
            set_once(field, &String::from_utf8_lossy(&value))?;
        }
        Ok(fields)
    }
}

fn set_once(field: &mut Option<String>, value: &str) -> Result<(), Malformed> {
    match field.replace(value.to_owned()) {
        Some(_) => Err(Malformed("A field of the signature is given more than once.")),
        None => Ok(()),
    }
}

fn is_timestamp(text: &str) -> bool {
    let shape = text.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
    shape.eq(*b"00000000T000000Z")
}

/// Removes empty and relative segments from a path, and encodes it a second time.
fn canonical_path(path: &str) -> Vec<u8> {
    let mut segments = vec![Vec::new()];
    for segment in path.split('/') {
        match segment {
            ".." if segments.len() > 1 => _ = segments.pop(),
            "" | "." | ".." => {}
            _ => segments.push(encode(segment.as_bytes())),
        }
    }
    if segments.len() == 1 || path.ends_with('/') {
        segments.push(Vec::new());
    }
    segments.join(&b'/')
}

/// Encodes every parameter but the signature in one way, and sorts them.
fn canonical_query(query: &str) -> Vec<u8> {
    let signed = form::pairs(query.as_bytes()).filter(|(name, _)| name != b"X-Amz-Signature");
    let mut pairs: Vec<_> = signed.map(|(name, value)| [encode(&name), encode(&value)]).collect();
    pairs.sort_unstable();
    let fields: Vec<_> = pairs.iter().map(|pair| pair.join(&b'=')).collect();
    fields.join(&b'&')
}

fn encode(bytes: &[u8]) -> Vec<u8> {
    let digit = |nibble: u8| b"0123456789ABCDEF"[usize::from(nibble)];
    let mut out = Vec::with_capacity(bytes.len());
    for &byte in bytes {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            out.push(byte)
        } else {
            out.extend([b'%', digit(byte >> 4), digit(byte & 15)])
        }
    }
    out
}

fn collapse_spaces(value: &[u8]) -> Vec<u8> {
    let words = value.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join(&b' ')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn authorization(signed_headers: &str) -> String {
        let tag = "ab".repeat(32);
        format!(
            "{ALGORITHM} Credential=KEY/20260131/eu/sqs/aws4_request,SignedHeaders={signed_headers}, Signature={tag}"
        )
    }

    fn head(authorization: &str) -> RequestHead<'_> {
        RequestHead {
            method: "POST",
            path: "/1//x/../a%20b/",
            query: "b=2&a-b=%7e+%2f&a=1",
            headers: vec![
                ("authorization", authorization.as_bytes()),
                ("host", b"broker:7480"),
                ("x-amz-date", b"20260131T093000Z"),
                ("x-amz-target", b"AmazonSQS.ListQueues"),
                ("x-list", b" one   two "),
                ("x-list", b"three"),
            ],
        }
    }

    #[test]
    fn the_canonical_request_normalizes_path_query_and_headers() {
        let authorization = authorization("host;x-amz-date;x-amz-target;x-list");
        let head = head(&authorization);
        let signature = Signature::parse(&head).unwrap().unwrap();
        assert_eq!((signature.region.as_str(), signature.tag), ("eu", [0xab; 32]));
        let expected = "POST\n/1/a%2520b/\na=1&a-b=~%20%2F&b=2\nhost:broker:7480\nx-amz-date:20260131T093000Z\n\
            x-amz-target:AmazonSQS.ListQueues\nx-list:one two,three\n\nhost;x-amz-date;x-amz-target;x-list\nHASH";
        assert_eq!(
            String::from_utf8(signature.canonical_request(&head, "HASH")).unwrap(),
            expected
        );
    }

    #[test]
    fn host_date_and_action_must_be_signed_once() {
        let lists = [
            "host;x-amz-date",
            "host;x-amz-target",
            "x-amz-date;x-amz-target",
            "host;host;x-amz-date;x-amz-target",
        ];
        for list in lists {
            let Malformed(text) = Signature::parse(&head(&authorization(list))).unwrap_err();
            assert!(text.starts_with("SignedHeaders must"), "{list}: {text}");
        }
    }

    #[test]
    fn a_malformed_field_is_named() {
        let good = authorization("host;x-amz-date;x-amz-target");
        let cases = [
            ("SHA256", "SHA1", "algorithm"),
            ("/sqs/", "/", "credential must"),
            ("20260131", "20260130", "day"),
            ("Signature=ab", "Signature=", "64 hexadecimal"),
            (", ", ", Signature=00, ", "more than once"),
        ];
        for (from, to, expected) in cases {
            let Malformed(text) = Signature::parse(&head(&good.replace(from, to))).unwrap_err();
            assert!(text.contains(expected), "{text}");
        }
    }
}
