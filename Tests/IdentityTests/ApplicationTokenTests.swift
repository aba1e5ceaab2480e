import Testing
import Wire

@testable import Identity

private typealias Samples = ApplicationSamples

private func keys(_ file: String = Samples.publicKeys) throws -> PublicKeys {
    try PublicKeys.parse(Array(file.utf8))
}

private func verdict(
    _ token: String, keys: PublicKeys? = nil, expecting: ApplicationVerifier.Expectations = .init(),
    formerSecret: [UInt8]? = nil, secret: [UInt8] = key, nowS: UInt64 = noonS
) -> ApplicationVerdict {
    ApplicationVerifier(
        secret: secret.span.bytes, formerSecret: formerSecret, keys: keys, expectations: expecting)!
        .verify(Array(token.utf8).span.bytes, nowS: nowS)
}

private func signed(_ claims: ApplicationClaims.Unsigned, with key: [UInt8] = key) -> [UInt8] {
    TokenSigner(key: key.span.bytes)!.sign(claims)
}

private func verdict(of token: [UInt8]) -> ApplicationVerdict {
    verdict(String(decoding: token, as: UTF8.self))
}

private func subject(_ verdict: ApplicationVerdict) -> String? {
    guard case .valid(let claims) = verdict else { return nil }
    return String(decoding: claims.subject, as: UTF8.self)
}

/// A token of any header and payload, signed with our secret.
private func made(
    _ payload: String, header: String = #"{"alg":"HS256","typ":"JWT"}"#, with key: [UInt8] = key
) -> String {
    String(decoding: forged(header: header, payload: payload, with: key), as: UTF8.self)
}

private func claims(_ payload: String) -> ApplicationClaims? {
    guard case .valid(let claims) = verdict(made(payload)) else { return nil }
    return claims
}

private let inForce = #""exp":1800003600"#

@Suite("An application's own tokens") struct ApplicationTokenTests {
    @Test(arguments: [Samples.publicKeys, Samples.keySet])
    func `work whichever way they are signed`(_ file: String) throws {
        let keys = try keys(file)
        #expect(keys.count == 3)
        for token in [Samples.hs256, Samples.rs256, Samples.es256, Samples.edDSA] {
            #expect(subject(verdict(token, keys: keys)) == "alice")
        }
    }

    @Test func `of Keycloak, Auth0 and Supabase work`() throws {
        let keys = try keys(Samples.keySet)
        let ours = ApplicationVerifier.Expectations(audience: Array("needletail".utf8))
        #expect(
            subject(verdict(Samples.keycloak, keys: keys, expecting: ours))
                == "f2b0b9c3-4d5b-4c7e-9a6e-0c2b7f9d1e11")
        #expect(subject(verdict(Samples.auth0, keys: keys, expecting: ours)) == "auth0|65f1c2")
        for token in [Samples.supabase, Samples.supabaseES256] {
            #expect(subject(verdict(token, keys: keys)) == "7c9e6679-7425-40de-944b-e07fc1f90ae7")
        }
        #expect(
            verdict(Samples.supabaseES256, keys: keys, expecting: ours)
                == .refused(.wrongClaim(.aud)))
        let elsewhere = ApplicationVerifier.Expectations(issuer: Array("https://other".utf8))
        #expect(
            verdict(Samples.auth0, keys: keys, expecting: elsewhere) == .refused(.wrongClaim(.iss)))
    }

    @Test func `made by the command line open what they say`() {
        let made = ApplicationClaims.Unsigned(
            subject: Array("device \"7\"\n".utf8), expiresAtS: noonS + 60,
            read: ["devices/7", "rooms/*"].map { Array($0.utf8) }, write: nil, isAdmin: false)
        let token = signed(made)
        guard case .valid(let claims) = verdict(of: token) else {
            Issue.record("the token is refused")
            return
        }
        #expect(claims.subject == made.subject)
        #expect(claims.read?.topics == made.read)
        #expect(claims.write == TopicList())
        #expect(!claims.isAdmin)
        let admin = ApplicationClaims.Unsigned(
            subject: Array("ops".utf8), expiresAtS: noonS + 60, read: nil, write: nil, isAdmin: true
        )
        guard
            case .valid(let claims) = verdict(of: signed(admin))
        else {
            Issue.record("an admin's token is refused")
            return
        }
        #expect(claims.isAdmin && claims.read == nil)
    }

    @Test func `signed with our secret may name no audience, but not another's`() {
        let ours = ApplicationVerifier.Expectations(
            issuer: Array("me".utf8), audience: Array("needletail".utf8))
        for (more, isDue) in [
            ("", true), (#","iss":"me","aud":"needletail""#, true), (#","iss":"you""#, false),
            (#","aud":"chat""#, false),
        ] {
            let token = made("{\"sub\":\"a\",\(inForce)\(more)}")
            let isValid = subject(verdict(token, expecting: ours)) == "a"
            #expect(isValid == isDue, "\(more)")
        }
    }

    @Test func `have a short header, because anybody can send a long one`() {
        let payload = "{\"sub\":\"a\",\(inForce)}"
        func header(members count: Int) -> String {
            "{\"alg\":\"HS256\"" + (1..<count).map { ",\"m\($0)\":1" }.joined() + "}"
        }
        #expect(subject(verdict(made(payload, header: header(members: 16)))) == "a")
        #expect(verdict(made(payload, header: header(members: 17))) == .refused(.malformed))
        let long = "{\"alg\":\"HS256\",\"x\":\"\(String(repeating: "x", count: 1024))\"}"
        #expect(verdict(made(payload, header: long)) == .refused(.malformed))
    }

    @Test func `signed with the secret of before work while people change over`() {
        let token = Samples.hs256
        #expect(verdict(token, secret: otherKey) == .refused(.wrongSignature))
        #expect(subject(verdict(token, formerSecret: key, secret: otherKey)) == "alice")
    }

    @Test func `are in force until their end, and not before their beginning`() {
        let token = made(#"{"sub":"a","exp":1800000100.5,"nbf":1800000000}"#)
        #expect(subject(verdict(token, nowS: 1_800_000_099)) == "a")
        #expect(verdict(token, nowS: 1_800_000_100) == .refused(.expired))
        #expect(verdict(token, nowS: 1_799_999_939) == .refused(.notYetValid))
    }

    @Test func `a key that was published since is known to be missing`() throws {
        #expect(verdict(Samples.unknownKey, keys: try keys(Samples.keySet)) == .unknownKey)
        #expect(verdict(Samples.unknownKey, keys: try keys()) == .refused(.wrongSignature))
        #expect(verdict(Samples.rs256) == .refused(.unsupportedHeader))
    }

    // Each of these is a way in that some library once left open.
    @Test(arguments: [
        #"{"alg":"none"}"#, #"{"alg":"None"}"#, #"{"alg":"nOnE"}"#, #"{"alg":""}"#,
        #"{"alg":null}"#,
        #"{"typ":"JWT"}"#, #"{"alg":"HS384"}"#, #"{"alg":"HS512"}"#, #"{"alg":"PS256"}"#,
        #"{"alg":"HS256","crit":["exp"],"exp":1}"#, #"{"alg":"HS256","alg":"none"}"#,
        #"{"alg":"HS256","al\u0067":"none"}"#, #"["HS256"]"#, "{}", "",
    ])
    func `with a forged header are refused`(_ header: String) throws {
        let token = made(#"{"sub":"alice",\#(inForce)}"#, header: header)
        #expect(subject(verdict(token, keys: try keys())) == nil)
    }

    @Test func `signed with a public key as if it were a secret are refused`() throws {
        let secret = Array((Samples.rsaKey + "\n").utf8)
        let token = made(#"{"sub":"alice",\#(inForce)}"#, with: secret)
        #expect(verdict(token, keys: try keys()) == .refused(.wrongSignature))
    }

    @Test func `with one algorithm's name and another's signature are refused`() throws {
        let parts = Samples.es256.split(separator: ".")
        for name in ["RS256", "EdDSA", "HS256"] {
            var header: [UInt8] = []
            Base64.append(Array(#"{"alg":"\#(name)"}"#.utf8).span.bytes, .urlSafe, to: &header)
            let token = String(decoding: header, as: UTF8.self) + "." + parts[1] + "." + parts[2]
            #expect(subject(verdict(token, keys: try keys())) == nil)
        }
    }

    @Test func `with an empty signature of zeros are refused`() throws {
        let parts = Samples.es256.split(separator: ".")
        let zeros = String(repeating: "A", count: 86)
        for signature in [zeros, ""] {
            let token = parts[0] + "." + parts[1] + "." + signature
            #expect(subject(verdict(String(token), keys: try keys())) == nil)
        }
    }

    @Test func `with claims that can't be read as meant are refused, and say which`() {
        let exact = #"{"type":"mercure","actions":["publish"],"topics":[{"match":"a/*"}]}"#
        let alice = #""sub":"alice",\#(inForce)"#
        let wrong: [TokenRefusal.Claim?: [String]] = [
            .sub: [inForce, #""sub":"",\#(inForce)"#, #""sub":7.5,\#(inForce)"#],
            .exp: [
                #""sub":"a""#, #""sub":"a","exp":"1800003600""#, #""sub":"a","exp":-1"#,
                #""sub":"a","exp":18e8"#,
            ],
            .read: [#"\#(alice),"read":"*""#, #"\#(alice),"read":["a/b",7]"#],
            .write: [#"\#(alice),"write":[""]"#], .iss: [#"\#(alice),"iss":1"#],
            .nbf: [#"\#(alice),"nbf":"soon""#], .aud: [#"\#(alice),"aud":{}"#],
            .authorizationDetails: [
                #"\#(alice),"authorization_details":[{"type":"mercure"}]"#,
                #"\#(alice),"authorization_details":[\#(exact)]"#,
            ],
            nil: [#"\#(alice),"sub":"admin""#, #"\#(alice),"iss":"needletail""#],
        ]
        for (claim, payloads) in wrong {
            let reason: TokenRefusal = claim.map { .wrongClaim($0) } ?? .wrongClaims
            for text in payloads {
                #expect(verdict(made("{\(text)}")) == .refused(reason), "\(text)")
            }
        }
    }

    @Test func `with a whole number as subject name the user of these digits`() {
        #expect(subject(verdict(made(#"{"sub":42,\#(inForce)}"#))) == "42")
    }

    @Test func `cut anywhere are refused`() throws {
        let keys = try keys()
        for token in [Samples.hs256, Samples.es256] {
            for count in 0..<token.count {
                #expect(subject(verdict(String(token.prefix(count)), keys: keys)) == nil)
            }
        }
    }

    @Test func `make an admin only with our own secret`() throws {
        #expect(claims(#"{"sub":"a",\#(inForce),"needletail":"admin"}"#)?.isAdmin == true)
        #expect(claims(#"{"sub":"a",\#(inForce),"needletail":"user"}"#)?.isAdmin == false)
        #expect(claims(#"{"sub":"admin",\#(inForce),"role":"admin"}"#)?.isAdmin == false)
    }
}

@Suite("Who an application's token speaks for") struct ApplicationPrincipalTests {
    @Test func `alice of one issuer is not alice of another, nor the account alice`() {
        let one = claims(#"{"sub":"alice",\#(inForce)}"#)!
        let other = claims(#"{"sub":"alice","iss":"https://sso.example",\#(inForce)}"#)!
        let later = claims(#"{"sub":"alice","exp":1800009999}"#)!
        #expect(one.identifier != other.identifier)
        #expect(one.identifier == later.identifier)
        #expect(UserName(String(decoding: one.name, as: UTF8.self)) == nil)
        // Issuer and subject run together must not make two principals one.
        let left = claims(#"{"sub":"bc","iss":"a",\#(inForce)}"#)!
        let right = claims(#"{"sub":"c","iss":"ab",\#(inForce)}"#)!
        #expect(left.identifier != right.identifier)
    }

    @Test(arguments: [
        ("alice", "app:alice"), ("auth0|65f1c2", "app:auth0|65f1c2"),
        ("a@example.com", "app:a@example.com"), ("../etc", "app:..%2Fetc"),
        ("a b\\n", "app:a%20b%0A"), ("é", "app:%C3%A9"),
    ])
    func `the name shows the subject, safe for folders and logs`(_ subject: String, _ name: String)
    {
        let claims = claims(#"{"sub":"\#(subject)",\#(inForce)}"#)!
        #expect(String(decoding: claims.name, as: UTF8.self) == name)
    }

    @Test func `a long name is cut between two characters`() {
        let long = claims(#"{"sub":"\#(String(repeating: "/", count: 300))",\#(inForce)}"#)!
        #expect(long.name.count == 199)
        #expect(long.name.suffix(3) == Array("%2F".utf8))
    }
}

@Suite("Topics of a token") struct TopicTests {
    private func list(_ topics: [String]) -> TopicList {
        var list = TopicList()
        for topic in topics { add(topic, to: &list) }
        return list
    }

    @discardableResult
    private func add(_ topic: String, to list: inout TopicList) -> Bool {
        list.add(Array(topic.utf8).span.bytes)
    }

    @Test func `one list makes the other an empty one`() {
        let reader = claims(#"{"sub":"a",\#(inForce),"read":["a/b"]}"#)!
        #expect(reader.read == list(["a/b"]) && reader.write == TopicList())
        let anybody = claims(#"{"sub":"a",\#(inForce)}"#)!
        #expect(anybody.read == nil && anybody.write == nil)
    }

    @Test func `of Mercure count like our own`() {
        let details = """
            [{"type":"mercure","actions":["subscribe"],"topics":[{"match":"a/b"}]},
             {"type":"payment","amount":3},
             {"type":"https://mercure.rocks/authorization-detail","actions":["publish","subscribe"],
              "topics":[{"match":"*"}]}]
            """
        let claims = claims(#"{"sub":"a",\#(inForce),"authorization_details":\#(details)}"#)!
        #expect(claims.read == list(["a/b", "*"]) && claims.write == list(["*"]))
    }

    @Test func `are bounded`() {
        var list = TopicList()
        for _ in 0..<TopicList.topicsMax {
            let added = add("a", to: &list)
            #expect(added)
        }
        let added = add("a", to: &list)
        #expect(!added)
    }
}

@Suite("Files of public keys") struct PublicKeysTests {
    @Test(arguments: [
        ("", "is neither PEM nor JSON"), ("{}", "has no public key for RS256, ES256 or EdDSA"),
        (#"{"keys":7}"#, #"has a field "keys" that is not an array"#),
        ("-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n", "BEGIN PUBLIC KEY"),
        (Samples.shortKey, "neither RSA of 2048 bits or more"),
        (#"{"kty":"RSA","n":"AA","e":"AQAB"}"#, "has no public key"),
        // This point is not on the curve.
        (
            #"{"kty":"EC","crv":"P-256","x":"AQAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA","y":"AQAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"}"#,
            "has no public key"
        ),
    ])
    func `that are of no use say why`(_ file: String, _ reason: String) {
        do {
            _ = try keys(file)
            Issue.record("taken")
        } catch {
            let message = (error as? PublicKeys.Fault)?.reason ?? ""
            #expect(message.contains(reason), "\(message)")
        }
    }
}
