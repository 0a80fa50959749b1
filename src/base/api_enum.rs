//! A macro for the string enums in API responses, such as states and kinds.

/// Declares an enum whose variants are strings in JSON and in the OpenAPI schema. An extra variant,
/// `Newer`, holds any unknown string, so that the CLI can show values from a node of a newer
/// release. To give the extra variant another name, write `else OtherName` after the enum's closing
/// brace.
#[macro_export]
macro_rules! api_enum {
    ($(#[$attribute:meta])* pub enum $name:ident $variants:tt) => {
        $crate::api_enum! {
            $(#[$attribute])*
            pub enum $name $variants
            /// The API string of a value that was added in a newer release.
            else Newer
        }
    };
    (
        $(#[$attribute:meta])*
        pub enum $name:ident {
            $($(#[$variant_attribute:meta])* $variant:ident = $text:literal,)+
        }
        $(#[$other_attribute:meta])*
        else $other:ident
    ) => {
        $(#[$attribute])*
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum $name {
            $($(#[$variant_attribute])* $variant,)+
            $(#[$other_attribute])*
            $other(String),
        }

        impl $name {
            /// The string that stands for this variant in the API.
            pub fn name(&self) -> &str {
                match self {
                    $(Self::$variant => $text,)+
                    Self::$other(name) => name,
                }
            }

            pub fn from_name(name: &str) -> Self {
                match name {
                    $($text => Self::$variant,)+
                    _ => Self::$other(name.to_owned()),
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.name())
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.name())
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let name = <String as serde::Deserialize>::deserialize(deserializer)?;
                Ok(Self::from_name(&name))
            }
        }

        impl schemars::JsonSchema for $name {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!({ "type": "string", "enum": [$($text),+] })
            }
        }
    };
}

#[cfg(test)]
mod tests {
    use crate::codec;

    api_enum! {
        pub enum Phase {
            ReadNext = "read_next",
        }
    }

    #[test]
    fn a_value_is_encoded_as_its_name_and_an_unknown_name_is_preserved() {
        for (name, phase) in [
            ("read_next", Phase::ReadNext),
            ("later", Phase::Newer("later".to_owned())),
        ] {
            let [mut encoded_name, mut encoded_phase] = [Vec::new(), Vec::new()];
            codec::append(&mut encoded_name, &name);
            codec::append(&mut encoded_phase, &phase);

            assert_eq!(encoded_phase, encoded_name);
            assert_eq!(postcard::from_bytes::<Phase>(&encoded_name).unwrap(), phase);
        }
    }
}
