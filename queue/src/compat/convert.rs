//! Conversion between a released type and the engine's type of the same name.

/// Converts a value, unless `T` cannot express it.
pub(super) trait Convert<T> {
    fn convert(&self) -> Option<T>;
}

impl<T: Clone> Convert<T> for T {
    fn convert(&self) -> Option<T> {
        Some(self.clone())
    }
}

/// Converts a value to an engine's type, or to a released type that has a fallback for newer values.
pub(super) fn convert<A: Convert<B>, B>(value: &A) -> B {
    A::convert(value).expect("the target type can express every value")
}

/// Defines a released type, and converts it field by field in both directions.
///
/// An enum names the fields of its tuple variants, and `else` gives the functions for values without a counterpart.
/// After a variant, `=> VARIANT { FIELDS }` gives the engine's names if they differ, with the fields in the same order.
/// After a struct, `added { FIELD: VALUE }` lists the fields that only the engine has; other values of those do not
/// convert.
macro_rules! released {
    ($(#[$meta:meta])* pub enum $name:ident $(<$life:lifetime>)? {$(
        $variant:ident $(($($item:ident: $item_type:ty),+))? $({$($field:ident: $type:ty),+ $(,)?})?
        $(=> $renamed:ident $({$($renamed_field:ident),+})?)?,
    )+} $(else { $(to_engine: $to:expr,)? from_engine: $from:expr })?) => {
        $(#[$meta])*
        pub enum $name $(<$life>)? {$(
            $variant $(($($item_type),+))? $({$($field: $type),+})?,
        )+}

        released!(@impl $($life)?, $name $(<$life>)? => internal::$name $(<$life>)?, |source| match source {$(
            Self::$variant $(($($item),+))? $({$($field),+})? => Some(released!(@engine $name::$variant
                $(($({Convert::convert($item)?}),+))? $({$($field: {Convert::convert($field)?}),+})?
                $(=> $renamed $({$($renamed_field),+})?)?)),
        )+} $($(, $to)?)?);
        released!(@impl $($life)?, internal::$name $(<$life>)? => $name $(<$life>)?, |source| match source {
            $(released!(@engine $name::$variant $(($($item),+))? $({$($field: $field),+})?
                $(=> $renamed $({$($renamed_field),+})?)?) => Some($name::$variant
                $(($(Convert::convert($item)?),+))? $({$($field: Convert::convert($field)?),+})?),)+
            #[allow(unreachable_patterns, reason = "the engine may have no newer variant yet")]
            _ => None,
        } $(, $from)?);
    };
    ($(#[$meta:meta])* pub struct $name:ident $(<$life:lifetime>)? {
        $($(#[$field_meta:meta])* pub $field:ident: $type:ty,)+
    } $(added { $($added:ident: $value:expr),+ })?) => {
        $(#[$meta])*
        pub struct $name $(<$life>)? {
            $($(#[$field_meta])* pub $field: $type,)+
        }

        released!(@impl $($life)?, $name $(<$life>)? => internal::$name $(<$life>)?, |source| {
            Some(internal::$name { $($field: Convert::convert(&source.$field)?,)+ $($($added: $value),+)? })
        });
        released!(@impl $($life)?, internal::$name $(<$life>)? => $name $(<$life>)?, |source| {
            $($(PartialEq::eq(&source.$added, &$value).then_some(())?;)+)?
            Some($name { $($field: Convert::convert(&source.$field)?),+ })
        });
    };
    // The engine's variant, as a pattern or an expression.
    (@engine $name:ident::$variant:ident $($content:tt)?) => { internal::$name::$variant $($content)? };
    (@engine $name:ident::$variant:ident $items:tt => $renamed:ident) => { internal::$name::$renamed $items };
    (@engine $name:ident::$variant:ident {$($field:ident: $value:tt),+} => $renamed:ident {$($renamed_field:ident),+}) => {
        internal::$name::$renamed {$($renamed_field: $value),+}
    };
    (@impl $($life:lifetime)?, $from:ty => $to:ty, $exact:expr $(, $fallback:expr)?) => {
        impl<$($life)?> Convert<$to> for $from {
            fn convert(&self) -> Option<$to> {
                Some(self).and_then($exact) $(.or_else(|| Some(self).and_then($fallback)))?
            }
        }

        impl<$($life)?> Convert<Box<$to>> for Box<$from> {
            fn convert(&self) -> Option<Box<$to>> {
                Convert::<$to>::convert(&**self).map(Box::new)
            }
        }

        impl<$($life)?> Convert<Option<$to>> for Option<$from> {
            fn convert(&self) -> Option<Option<$to>> {
                self.as_ref().map_or(Some(None), |value| Convert::<$to>::convert(value).map(Some))
            }
        }
    };
}

pub(super) use released;
