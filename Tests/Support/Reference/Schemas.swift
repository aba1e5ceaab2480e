/// The JSON schemas of requests and replies.
enum Schemas {
    static let userName = #"{"type":"string","pattern":"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$"}"#
    static let offset = #"{"type":"string","pattern":"^[0-9]{16}_[0-9]{16}$"}"#
    static let entryID = #"{"type":"string","minLength":1,"maxLength":128}"#
    static let tableName =
        #"{"type":"string","pattern":"^(?!(\#(reservedNames))$)\#(namePattern)$"}"#
    /// `table/key`, or `table/prefix*`.
    static let topic =
        #"{"type":"string","pattern":"^(?!(\#(reservedNames))/)\#(namePattern)/.+$"}"#

    private static let namePattern = "[A-Za-z0-9-][A-Za-z0-9._-]{0,127}"
    private static let reservedNames =
        "key|auth|signup|login|logout|token|apikeys|usage|v1|subscribe|ws|client|membership|health|ready|metrics|stats|admin|dashboard|cluster|store|docs|password|file|hooks|push-key|needletail.js|needletail-inbox.js|openapi.json|assets|favicon.ico|robots.txt"

    static func reference(_ name: String) -> String {
        ##"{"$ref":"#/components/schemas/\##(name)"}"##
    }

    static let all: [(name: String, schema: String)] = [
        (
            "Record",
            #"{"type":"object","required":["version","timestamp"],"properties":{"value":{"description":"Any JSON. Bytes that are not text are sent as base64, and `encoding` says so."},"version":{"type":"integer","minimum":1,"description":"1, 2, 3… for each key."},"timestamp":{"type":"integer","description":"The time of the last write, in milliseconds since 1970."},"owner":{"type":["string","null"],"description":"Who may change it; null for what a Redis client wrote without a user."},"expires_at":{"type":"integer","description":"When it expires, in milliseconds since 1970."},"encoding":{"const":"base64"},"type":{"const":"log","description":"The value describes a log: `count`, `bytes`, `first`, `last` and `closed`."},"offset":{"type":"string","description":"Where `from` is in the log."},"after":{"type":"integer","description":"How many of the log's entries follow the offset `after`."},"too_long":{"type":"boolean","description":"In place of a value that is too large to be shown as JSON."}}}"#
        ),
        (
            "Records",
            ##"{"type":"object","additionalProperties":{"$ref":"#/components/schemas/Record"}}"##
        ),
        (
            "Value",
            #"{"type":"object","required":["value"],"properties":{"value":{}},"additionalProperties":false}"#
        ),
        // openapi-python-client needs a name for a schema that two content types share.
        ("Patch", #"{"type":"object"}"#),
        (
            "Values",
            #"{"type":"object","maxProperties":100000,"propertyNames":{"minLength":1,"maxLength":1024},"additionalProperties":{}}"#
        ),
        (
            "AnyBatch",
            ##"{"oneOf":[{"$ref":"#/components/schemas/Batch"},{"$ref":"#/components/schemas/BatchOfEntries"}]}"##
        ),
        (
            "Batch",
            #"{"type":"object","required":["keys","value"],"properties":{"keys":{"type":"array","maxItems":10000,"uniqueItems":true,"items":{"type":"string","minLength":1,"maxLength":1024}},"value":{}},"additionalProperties":false}"#
        ),
        (
            "BatchOfEntries",
            ##"{"type":"object","required":["entries"],"properties":{"entries":{"type":"array","maxItems":10000,"items":{"$ref":"#/components/schemas/NewEntry"}}},"additionalProperties":false}"##
        ),
        (
            "NewEntry",
            #"{"type":"object","required":["key","value"],"properties":{"key":{"type":"string","minLength":1,"maxLength":1024},"value":{},"id":\#(entryID),"quiet":{"type":"boolean"},"hooks":{"type":"boolean"},"state":{"enum":["unread","read","archived"]},"time":{"type":"integer","minimum":1,"maximum":999999999999999}},"additionalProperties":false}"#
        ),
        (
            "BatchResult",
            ##"{"type":"object","required":["offsets","errors"],"properties":{"offsets":{"oneOf":[{"type":"object","additionalProperties":{"type":"string"}},{"type":"array","items":{"type":["string","null"]}}]},"errors":{"type":"object","additionalProperties":{"$ref":"#/components/schemas/BatchError"}}}}"##
        ),
        (
            "BatchError",
            #"{"type":"object","required":["status","error"],"properties":{"status":{"type":"integer","description":"The status that a single append would have got."},"error":{"type":"string"}}}"#
        ),
        (
            "EntryPage",
            ##"{"type":"object","required":["entries","more"],"properties":{"entries":{"type":"array","items":{"$ref":"#/components/schemas/Entry"}},"more":{"type":"boolean","description":"Whether the log has older entries that match."},"unread":{"type":"integer","description":"For an inbox: the number of its unread entries."},"revision":{"type":"integer","description":"For an inbox: it rises with each change other than a plain append."}}}"##
        ),
        (
            "Entry",
            #"{"type":"object","required":["offset","value"],"properties":{"offset":{"type":"string"},"id":{"type":"string"},"state":{"enum":["unread","read","archived"]},"time":{"type":"integer","description":"For an inbox: the entry's time, in Unix milliseconds."},"value":{},"encoding":{"type":"string","description":"`base64` for bytes that are not text."}}}"#
        ),
        (
            "Mark",
            #"{"type":"object","required":["state"],"properties":{"offsets":{"type":"array","maxItems":1000,"items":\#(offset)},"up_to":\#(offset),"state":{"enum":["unread","read","archived"]}},"additionalProperties":false}"#
        ),
        (
            "Event",
            ##"{"type":"object","required":["event","table","key"],"properties":{"event":{"enum":["Updated","Deleted","Expired","Evicted","Published","Appended","Closed"]},"offset":{"type":"string"},"id":{"type":"string","description":"The id of an inbox's entry."},"replaces":{"type":"string","description":"The offset of the older entry with that id."},"table":{"type":"string"},"key":{"type":"string"},"initial":{"type":"boolean"},"version":{"type":"integer"},"value":{"description":"The `Record`; a message with its `value`, `timestamp` and `owner`; or the value of a log's entry."}}}"##
        ),
        (
            "Table",
            #"{"type":"object","required":["table","read","write","consistency","spread"],"properties":{"table":{"type":"string"},"read":{"type":"string"},"write":{"type":"string"},"consistency":{"enum":["eventual","ordered","strong"]},"spread":{"type":"boolean"},"keep":{"type":"integer"},"keep_for":{"type":"string"}}}"#
        ),
        (
            "TableRules",
            #"{"type":"object","properties":{"read":{"enum":["public","authenticated","owner","granted","admin"]},"write":{"enum":["owner","authenticated","granted","admin"]},"consistency":{"enum":["eventual","ordered","strong"]},"spread":{"type":"boolean"},"keep":{"type":"integer","minimum":0,"maximum":999999999999999},"keep_for":{"type":"string","pattern":"^(0|[1-9][0-9]{0,3}(d|h|m|s|ms))$"},"table":{}},"additionalProperties":false}"#
        ),
        (
            "Secret",
            #"{"type":"object","required":["secret"],"properties":{"secret":{"type":"string","minLength":1,"maxLength":1024}},"additionalProperties":false}"#
        ),
        (
            "Token",
            #"{"type":"object","required":["token"],"properties":{"token":{"type":"string"},"status":{"type":"string"}}}"#
        ),
        (
            "Stored",
            #"{"type":"object","required":["stored"],"properties":{"stored":{"type":"integer"}}}"#
        ),
        (
            "Message",
            #"{"type":"object","required":["message"],"properties":{"message":{"type":"string"}}}"#
        ),
        (
            "Error",
            #"{"type":"object","required":["error"],"properties":{"error":{"type":"string","description":"One sentence."}}}"#
        ),
    ]
}
