/// Tokens as PyJWT 2 made them, with keys that were thrown away, and the claims that Keycloak, Auth0 and
/// Supabase put into theirs.
enum ApplicationSamples {
    static let publicKeys = """
        \(rsaKey)
        -----BEGIN PUBLIC KEY-----
        MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEbAWODoO6VEUQXfxRwNzL2pOLZbek
        G34yzx1Iy97DisgXPkg341Bh6BQeEWklErieOSNBibkBl3dWej3ZyzVGbA==
        -----END PUBLIC KEY-----
        -----BEGIN PUBLIC KEY-----
        MCowBQYDK2VwAyEAzBbnrm4k7l8irR0By7zL3lusf8rzy7mrurUrLb/Oq2s=
        -----END PUBLIC KEY-----
        """

    static let shortKey = """
        -----BEGIN PUBLIC KEY-----
        MIGfMA0GCSqGSIb3DQEBAQUAA4GNADCBiQKBgQDPjjSKNkmbT9Zri557SAvJ16PX
        nx+Bu5+CLGaAGtcAkldEyyIws/orzQGKCcvN2iUzIIEUf21uUg3NP1yGI654m+87
        6byd/FsC4kccSxwxEvvVx+Ee1W9szbubcniHAVx5+bv1vTPqVxTBvn5QXoh7gYS+
        OZ8MTgK/y6DK2zVr2QIDAQAB
        -----END PUBLIC KEY-----
        """

    static let rsaKey = """
        -----BEGIN PUBLIC KEY-----
        MIIBIjANBgkqhkiG9w0BAQEFAAOCAQ8AMIIBCgKCAQEA2vOivxEESS28/3NFNNjf
        4/jKn9HeIAcjm3/gAUXADekdadJ4Q5SOxnnv7kySD5k0iSB7+9DcF2HE8rLCzxOn
        stt6eT8Atm3dFQ5so00fbcsWoIBZcDFg8r6ZnJ4GDVTHw93WNJW7WdyerutJvn7G
        pc5lI/W4baUA6yc5vz1XCWEBecHPtUR6aB2ExKsHR2sUmSrp1a5lt4/qNoEVsGjG
        hZRRoraZRSAtx5Rz5NQSMfAMu0tgwvqkkzI9M8SJZmMdp41UtEJAKl2EOLNQqIZ1
        jFxOq9AtnuvvDsthLBGP4qmXSSf5CqccHVycqEx+3Zk/pMUDVxtnBzQlExR42M/i
        TQIDAQAB
        -----END PUBLIC KEY-----
        """

    static let keySet = #"""
        {
         "keys": [
          {
           "kty": "oct",
           "k": "AAAA",
           "kid": "secret"
          },
          {
           "kty": "RSA",
           "n": "2vOivxEESS28_3NFNNjf4_jKn9HeIAcjm3_gAUXADekdadJ4Q5SOxnnv7kySD5k0iSB7-9DcF2HE8rLCzxOnstt6eT8Atm3dFQ5so00fbcsWoIBZcDFg8r6ZnJ4GDVTHw93WNJW7WdyerutJvn7Gpc5lI_W4baUA6yc5vz1XCWEBecHPtUR6aB2ExKsHR2sUmSrp1a5lt4_qNoEVsGjGhZRRoraZRSAtx5Rz5NQSMfAMu0tgwvqkkzI9M8SJZmMdp41UtEJAKl2EOLNQqIZ1jFxOq9AtnuvvDsthLBGP4qmXSSf5CqccHVycqEx-3Zk_pMUDVxtnBzQlExR42M_iTQ",
           "e": "AQAB",
           "kid": "enc",
           "use": "enc",
           "alg": "RS256"
          },
          {
           "kty": "RSA",
           "n": "2vOivxEESS28_3NFNNjf4_jKn9HeIAcjm3_gAUXADekdadJ4Q5SOxnnv7kySD5k0iSB7-9DcF2HE8rLCzxOnstt6eT8Atm3dFQ5so00fbcsWoIBZcDFg8r6ZnJ4GDVTHw93WNJW7WdyerutJvn7Gpc5lI_W4baUA6yc5vz1XCWEBecHPtUR6aB2ExKsHR2sUmSrp1a5lt4_qNoEVsGjGhZRRoraZRSAtx5Rz5NQSMfAMu0tgwvqkkzI9M8SJZmMdp41UtEJAKl2EOLNQqIZ1jFxOq9AtnuvvDsthLBGP4qmXSSf5CqccHVycqEx-3Zk_pMUDVxtnBzQlExR42M_iTQ",
           "e": "AQAB",
           "kid": "r1",
           "use": "sig",
           "alg": "RS256"
          },
          {
           "kty": "EC",
           "crv": "P-256",
           "x": "bAWODoO6VEUQXfxRwNzL2pOLZbekG34yzx1Iy97Disg",
           "y": "Fz5IN-NQYegUHhFpJRK4njkjQYm5AZd3Vno92cs1Rmw",
           "kid": "e1",
           "use": "sig",
           "alg": "ES256"
          },
          {
           "x": "zBbnrm4k7l8irR0By7zL3lusf8rzy7mrurUrLb_Oq2s",
           "kty": "OKP",
           "crv": "Ed25519",
           "kid": "d1",
           "use": "sig",
           "alg": "EdDSA"
          }
         ]
        }
        """#

    static let hs256 = """
        eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9.eyJzdWIiOiJhbGljZSIsImV4cCI6MTgwMDAwMzYwMH0.7me\
        oLy-hRBeo5vIfWEnpSgqyDacd99Tjfaq298ECu8g
        """

    static let rs256 = """
        eyJhbGciOiJSUzI1NiIsInR5cCI6IkpXVCJ9.eyJzdWIiOiJhbGljZSIsImV4cCI6MTgwMDAwMzYwMH0.s5W\
        Cgrd3nnlbN-Yr7WSS69VSQy8Movk2BJDLrZQK3n6Vu4NDSAWIbqtmXwiUKeoDnUbFqL9ao055fytJ6sx765n\
        wUNuIkjc5u4LkSyuaWeW8T5JCcndbGx_Uvr-iXcJhZhrNC9ZebXSUJ2aQDfR1KGZ8hn7dQkp_ROTU2MYId-N\
        ecxRZ8m-m8-QFYKiuSoh2al1ydouSg3tl8CBlnb22dGTB7D8G5GZaoIQVJlg3k_8mef5hfDVwEBuEQ0QeEWm\
        o0ycTSNOuLtRcLRcMKqAf618c-wkgvO_FwG9FuZGmackyfaDiZJzBvB-2Hl7QCM8o36n2QcM0LSitAWtWRZ1\
        eQw
        """

    static let es256 = """
        eyJhbGciOiJFUzI1NiIsInR5cCI6IkpXVCJ9.eyJzdWIiOiJhbGljZSIsImV4cCI6MTgwMDAwMzYwMH0.GIE\
        Irseo9O7-FQoZh7f6paXkj2pYlQl9qed21oVa2mpgJFItOlahHve4kntElmrlfocRwujoRD5ImYig7Hip7g
        """

    static let edDSA = """
        eyJhbGciOiJFZERTQSIsInR5cCI6IkpXVCJ9.eyJzdWIiOiJhbGljZSIsImV4cCI6MTgwMDAwMzYwMH0.yWl\
        HjrWK-s2B8VFvpoPt5xvCDe8eV_inea0wvAkEV6ebANvdGdBjjkKT5Z_VCDPJtZ2lVlX-8KLV-Zx2tNErCw
        """

    static let keycloak = """
        eyJhbGciOiJSUzI1NiIsImtpZCI6InIxIiwidHlwIjoiSldUIn0.eyJleHAiOjE4MDAwMDAzMDAsImlhdCI6\
        MTgwMDAwMDAwMCwianRpIjoiNGEyYyIsImlzcyI6Imh0dHBzOi8vc3NvLmV4YW1wbGUvcmVhbG1zL3Nob3Ai\
        LCJhdWQiOlsiYWNjb3VudCIsIm5lZWRsZXRhaWwiXSwic3ViIjoiZjJiMGI5YzMtNGQ1Yi00YzdlLTlhNmUt\
        MGMyYjdmOWQxZTExIiwidHlwIjoiQmVhcmVyIiwiYXpwIjoid2ViIiwic2lkIjoiOWQxIiwiYWNyIjoiMSIs\
        ImFsbG93ZWQtb3JpZ2lucyI6WyJodHRwczovL3Nob3AuZXhhbXBsZSJdLCJyZWFsbV9hY2Nlc3MiOnsicm9s\
        ZXMiOlsib2ZmbGluZV9hY2Nlc3MiXX0sInJlc291cmNlX2FjY2VzcyI6eyJhY2NvdW50Ijp7InJvbGVzIjpb\
        InZpZXctcHJvZmlsZSJdfX0sInNjb3BlIjoib3BlbmlkIGVtYWlsIiwiZW1haWxfdmVyaWZpZWQiOnRydWUs\
        Im5hbWUiOiJBbGljZSBBIiwicHJlZmVycmVkX3VzZXJuYW1lIjoiYWxpY2UifQ.gQGa1kPljlbSS9p6KjhXc\
        3xAbWADiNSJnpEemYx8yzvQO_kyxt44VDiJIMhlf0XfRUSsuy8_gx7bJN_S_yrpPEiM9UumHFL3o0j4dO_bT\
        _x86n9m-yhUWXRrUDrtD8bKhhnfJq4-UuFB7wLez-lF96qNHO0HlXGDGXwySqwgo8RTpSabzt2UsWaSytS34\
        35VHVKgDW242QWJXBzg6hRNEBa02pUNuFpSqe8npmT2U2Nw6KbMF0vQ9y84JaAI6tNjhCnjeG3lkO9GL_xSp\
        bei3YOg2oTZ96Ii0TRLOq6E0vBYuLvE8wGx_l108dgygsfSTqx4AsGtSfUWpjfK_iX4HQ
        """

    static let auth0 = """
        eyJhbGciOiJSUzI1NiIsImtpZCI6InIxIiwidHlwIjoiSldUIn0.eyJpc3MiOiJodHRwczovL3Nob3AuZXUu\
        YXV0aDAuY29tLyIsInN1YiI6ImF1dGgwfDY1ZjFjMiIsImF1ZCI6WyJuZWVkbGV0YWlsIiwiaHR0cHM6Ly9z\
        aG9wLmV1LmF1dGgwLmNvbS91c2VyaW5mbyJdLCJpYXQiOjE4MDAwMDAwMDAsImV4cCI6MTgwMDA4NjQwMCwi\
        YXpwIjoieCIsInNjb3BlIjoib3BlbmlkIn0.ar36UcxytllBz00P1GuFYQ28Bgb8X01QjrI2n_GdonuvSzFF\
        Or_c0RQwhzEXNfm3q-SIAtTIDbTudx60JOZtl0E8I6K92L0R6M2eEgB4tZ5oJ57DbQxCT0H2mvIVmk3cuCNQ\
        iL3lrBDCZIGYD0SzYg_TSDE8HS4FYn8jpNME0M_OAwNozsBOR29qno6yKr_b8vSkq4q9iKYur3LTPx3VDEat\
        cFaQCGpTcDEc4TsqfdffzgzAOcuVvUEBekQesmzR3IC7QkCLjx4dxbuaNwY6Eqr_SyWMwKJE2G8IHL5x7uqJ\
        Fe6kxBWPCdz0HfaAJhV_E5xfUGyBiLPjmj38PDlfvA
        """

    static let supabase = """
        eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9.eyJhdWQiOiJhdXRoZW50aWNhdGVkIiwiZXhwIjoxODAwMDA\
        zNjAwLCJpYXQiOjE4MDAwMDAwMDAsImlzcyI6Imh0dHBzOi8veC5zdXBhYmFzZS5jby9hdXRoL3YxIiwic3V\
        iIjoiN2M5ZTY2NzktNzQyNS00MGRlLTk0NGItZTA3ZmMxZjkwYWU3IiwiZW1haWwiOiJhQGV4YW1wbGUuY29\
        tIiwicGhvbmUiOiIiLCJhcHBfbWV0YWRhdGEiOnsicHJvdmlkZXIiOiJlbWFpbCJ9LCJ1c2VyX21ldGFkYXR\
        hIjp7fSwicm9sZSI6ImF1dGhlbnRpY2F0ZWQiLCJhYWwiOiJhYWwxIiwiYW1yIjpbeyJtZXRob2QiOiJwYXN\
        zd29yZCIsInRpbWVzdGFtcCI6MTgwMDAwMDAwMH1dLCJzZXNzaW9uX2lkIjoicyIsImlzX2Fub255bW91cyI\
        6ZmFsc2V9.3XSh22EXTD-mcCyxbzSv6oGlSDkO5YfvXirID-93FAc
        """

    static let supabaseES256 = """
        eyJhbGciOiJFUzI1NiIsImtpZCI6ImUxIiwidHlwIjoiSldUIn0.eyJhdWQiOiJhdXRoZW50aWNhdGVkIiwi\
        ZXhwIjoxODAwMDAzNjAwLCJpYXQiOjE4MDAwMDAwMDAsImlzcyI6Imh0dHBzOi8veC5zdXBhYmFzZS5jby9h\
        dXRoL3YxIiwic3ViIjoiN2M5ZTY2NzktNzQyNS00MGRlLTk0NGItZTA3ZmMxZjkwYWU3IiwiZW1haWwiOiJh\
        QGV4YW1wbGUuY29tIiwicGhvbmUiOiIiLCJhcHBfbWV0YWRhdGEiOnsicHJvdmlkZXIiOiJlbWFpbCJ9LCJ1\
        c2VyX21ldGFkYXRhIjp7fSwicm9sZSI6ImF1dGhlbnRpY2F0ZWQiLCJhYWwiOiJhYWwxIiwiYW1yIjpbeyJt\
        ZXRob2QiOiJwYXNzd29yZCIsInRpbWVzdGFtcCI6MTgwMDAwMDAwMH1dLCJzZXNzaW9uX2lkIjoicyIsImlz\
        X2Fub255bW91cyI6ZmFsc2V9.3ALHCgXYmSFE2HkkqV8BTKGf6pEjdbH3xjT604C6yL243eUgitzNtXbHL0-\
        mA1Kid7SmnNKBQuoLnP7K9CGl9g
        """

    static let unknownKey = """
        eyJhbGciOiJSUzI1NiIsImtpZCI6InIyIiwidHlwIjoiSldUIn0.eyJzdWIiOiJhbGljZSIsImV4cCI6MTgw\
        MDAwMzYwMH0.MrVnFEPdPzlPemUdMLjcvf-tORLqbegUvK6ow-0PU9UDFw5MgRdJV92xCdmgBl83Hm_AOZ4E\
        _5dIeO6Q-cIHO8NCdTJHXTCqMJmt4l3ZrU_-tXUZQ8pjT8t3cYcoFtaVTXQbaLGbszhU7q5_iR1mP8jUctUz\
        yWt4XZYqTypPeLs
        """

}
