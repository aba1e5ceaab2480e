#pragma once

// As in CLiburing's shim: without these first the debug build meets two definitions of fd_set.
#include <features.h>
#include <sys/types.h>
#include <sys/select.h>

// SHA256_Init, _Update and _Final count as deprecated since 3.0; why they are used all the same
// is in docs/internals/decisions/0005-openssl-for-identity.md.
#define OPENSSL_SUPPRESS_DEPRECATED

#include <openssl/bio.h>
#include <openssl/bn.h>
#include <openssl/core_names.h>
#include <openssl/crypto.h>
#include <openssl/ecdsa.h>
#include <openssl/err.h>
#include <openssl/evp.h>
#include <openssl/param_build.h>
#include <openssl/pem.h>
#include <openssl/pkcs12.h>
#include <openssl/rand.h>
#include <openssl/sha.h>
#include <openssl/ssl.h>
#include <openssl/x509.h>
#include <openssl/x509v3.h>

// Swift does not import a macro that is made of other macros.
static const int publicKeySelection = EVP_PKEY_PUBLIC_KEY;
