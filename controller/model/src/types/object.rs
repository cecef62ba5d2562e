//! The macro `object!`, which defines the struct of a Kubernetes object from a list of fields.
//!
//! A struct declares only the fields that the control plane uses, but a controller that rewrites an object must not
//! lose any field. Each struct therefore keeps the undeclared fields in its map `extra`, and writes them back. An
//! undeclared field is *inert* if Kubernetes defines it, and *unknown* otherwise. The struct's [`ObjectShape`] lists
//! the inert fields, and [`super::fields`] reports both sorts.
//!
//! Adding a field to a public struct would break its users. The scheduler and the nodes therefore read some inert
//! fields directly from `extra`, such as `volumes` and `podAffinity`.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The fields of an object that its struct does not declare.
pub type Extra = serde_json::Map<String, serde_json::Value>;

/// The JSON form of a type.
#[derive(Clone, Copy, Debug)]
pub enum Shape {
    /// A scalar.
    Plain(Plain),
    /// A list.
    List(fn() -> Shape),
    /// A map from strings.
    Map(fn() -> Shape),
    /// An object with fields.
    Object(&'static ObjectShape),
    /// Anything.
    Any,
}

/// The type of a scalar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plain {
    /// Text.
    Text,
    /// True or false.
    Bool,
    /// A whole number of 32 bits.
    Int32,
    /// A whole number of 64 bits.
    Int64,
    /// A quantity, as text or a number.
    Quantity,
    /// A time in RFC 3339 format.
    Time,
    /// An integer, or a percentage as text.
    IntOrPercent,
}

/// A field's name and shape.
pub type FieldShape = (&'static str, fn() -> Shape);

/// The fields of an object.
#[derive(Debug)]
pub struct ObjectShape {
    /// The name of the type, as in Go's error messages.
    pub name: &'static str,
    /// The fields that the struct declares.
    pub fields: &'static [FieldShape],
    /// The other fields that Kubernetes defines. The struct keeps them in `extra`.
    pub inert: &'static [&'static str],
}

/// The type of an object's field.
pub trait Field: Serialize + DeserializeOwned + Default {
    /// Its JSON form.
    fn shape() -> Shape;

    /// Whether it is omitted from the JSON text, like Go's `omitempty`.
    fn is_absent(&self) -> bool;
}

/// Implements [`Field`] for each type, by its [`Plain`] and a function that tells whether a value is absent.
macro_rules! plain_field {
    ($($type:ty => $plain:ident, $absent:expr;)*) => {$(
        impl Field for $type {
            fn shape() -> Shape {
                Shape::Plain(Plain::$plain)
            }

            fn is_absent(&self) -> bool {
                let absent: fn(&$type) -> bool = $absent;
                absent(self)
            }
        }
    )*};
}

plain_field! {
    String => Text, String::is_empty;
    bool => Bool, |value| !value;
    i32 => Int32, |value| *value == 0;
    i64 => Int64, |value| *value == 0;
    super::quantity::Quantity => Quantity, |_| false;
    super::time::Time => Time, |_| false;
    super::percent::IntOrPercent => IntOrPercent, |_| false;
}

impl<T: Field> Field for Option<T> {
    fn shape() -> Shape {
        T::shape()
    }

    fn is_absent(&self) -> bool {
        self.is_none()
    }
}

impl<T: Field> Field for Vec<T> {
    fn shape() -> Shape {
        Shape::List(T::shape)
    }

    fn is_absent(&self) -> bool {
        self.is_empty()
    }
}

impl<T: Field> Field for BTreeMap<String, T> {
    fn shape() -> Shape {
        Shape::Map(T::shape)
    }

    fn is_absent(&self) -> bool {
        self.is_empty()
    }
}

impl Field for Extra {
    fn shape() -> Shape {
        Shape::Map(|| Shape::Any)
    }

    fn is_absent(&self) -> bool {
        self.is_empty()
    }
}

/// Defines a struct: `Name ["inert", "fields"] { field: Type = "jsonName", … }`.
///
/// `null` counts as absent, as in Go. Known fields are written first.
macro_rules! object {
    ($($(#[$meta:meta])* $name:ident [$($inert:literal),* $(,)?] {
        $($(#[$field_meta:meta])* $field:ident: $type:ty = $json:literal),* $(,)?
    })*) => {$(
        $(#[$meta])*
        #[derive(Clone, Debug, Default, PartialEq)]
        pub struct $name {
            $($(#[$field_meta])* pub $field: $type,)*
            /// The fields that this struct does not declare. They are written back unchanged.
            pub extra: $crate::types::object::Extra,
        }

        impl $crate::types::object::Field for $name {
            fn shape() -> $crate::types::object::Shape {
                const SHAPE: $crate::types::object::ObjectShape = $crate::types::object::ObjectShape {
                    name: stringify!($name),
                    fields: &[$(($json, <$type as $crate::types::object::Field>::shape)),*],
                    inert: &[$($inert),*],
                };
                $crate::types::object::Shape::Object(&SHAPE)
            }

            fn is_absent(&self) -> bool {
                $($crate::types::object::Field::is_absent(&self.$field) &&)* self.extra.is_empty()
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                use serde::ser::SerializeMap as _;
                let mut map = serializer.serialize_map(None)?;
                $(if !$crate::types::object::Field::is_absent(&self.$field) {
                    map.serialize_entry($json, &self.$field)?;
                })*
                for (name, value) in &self.extra {
                    map.serialize_entry(name, value)?;
                }
                map.end()
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Reader;
                impl<'de> serde::de::Visitor<'de> for Reader {
                    type Value = $name;

                    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                        f.write_str(concat!("an object: ", stringify!($name)))
                    }

                    fn visit_map<A: serde::de::MapAccess<'de>>(self, mut map: A) -> Result<$name, A::Error> {
                        let mut object = $name::default();
                        while let Some(name) = map.next_key::<$crate::types::object::Name<'de>>()? {
                            match name.0.as_ref() {
                                $($json => object.$field = map.next_value::<Option<$type>>()?.unwrap_or_default(),)*
                                other => {
                                    let other = other.to_owned();
                                    object.extra.insert(other, map.next_value()?);
                                }
                            }
                        }
                        Ok(object)
                    }
                }
                deserializer.deserialize_map(Reader)
            }
        }
    )*};
}
pub(crate) use object;

/// A field's name, borrowed from the input if possible.
#[derive(Deserialize)]
#[serde(transparent)]
pub struct Name<'a>(#[serde(borrow)] pub std::borrow::Cow<'a, str>);
