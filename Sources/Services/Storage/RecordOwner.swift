public import Keyspace

/// The number of a record's owner in the keyspace. This alias is needed because `Identity` has a
/// `Principal`, too. `Keyspace.Principal` does not work: there `Keyspace` means the type, not the
/// module.
public typealias RecordOwner = Principal
