/* A device with Mbed TLS: mbedtls CA_FILE HOST PORT REQUEST
 * Verifies the server as HOST, sends the request, and prints the size of each record's content, one a line. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <mbedtls/ctr_drbg.h>
#include <mbedtls/entropy.h>
#include <mbedtls/net_sockets.h>
#include <mbedtls/ssl.h>

static void check(int result, const char *step) {
    if (result < 0) {
        fprintf(stderr, "%s: -0x%04x\n", step, (unsigned)-result);
        exit(1);
    }
}

int main(int argc, char **argv) {
    mbedtls_entropy_context entropy;
    mbedtls_ctr_drbg_context generator;
    mbedtls_x509_crt authority;
    mbedtls_ssl_config config;
    mbedtls_ssl_context tls;
    mbedtls_net_context net;
    unsigned char record[16384];
    int bytes;

    if (argc != 5) {
        return 64;
    }
    mbedtls_entropy_init(&entropy);
    mbedtls_ctr_drbg_init(&generator);
    mbedtls_x509_crt_init(&authority);
    mbedtls_ssl_config_init(&config);
    mbedtls_ssl_init(&tls);
    mbedtls_net_init(&net);
    check(mbedtls_ctr_drbg_seed(&generator, mbedtls_entropy_func, &entropy, NULL, 0), "seed");
    check(mbedtls_x509_crt_parse_file(&authority, argv[1]), "authority");
    check(mbedtls_ssl_config_defaults(&config, MBEDTLS_SSL_IS_CLIENT, MBEDTLS_SSL_TRANSPORT_STREAM,
                                      MBEDTLS_SSL_PRESET_DEFAULT), "defaults");
    mbedtls_ssl_conf_authmode(&config, MBEDTLS_SSL_VERIFY_REQUIRED);
    mbedtls_ssl_conf_ca_chain(&config, &authority, NULL);
    mbedtls_ssl_conf_rng(&config, mbedtls_ctr_drbg_random, &generator);
    check(mbedtls_ssl_setup(&tls, &config), "setup");
    check(mbedtls_ssl_set_hostname(&tls, argv[2]), "host");
    check(mbedtls_net_connect(&net, argv[2], argv[3], MBEDTLS_NET_PROTO_TCP), "connect");
    mbedtls_ssl_set_bio(&tls, &net, mbedtls_net_send, mbedtls_net_recv, NULL);
    check(mbedtls_ssl_handshake(&tls), "handshake");
    check(mbedtls_ssl_write(&tls, (const unsigned char *)argv[4], strlen(argv[4])), "write");
    /* One read returns at most one record. */
    while ((bytes = mbedtls_ssl_read(&tls, record, sizeof record)) > 0) {
        printf("%d\n", bytes);
    }
    check(bytes == MBEDTLS_ERR_SSL_PEER_CLOSE_NOTIFY ? 0 : bytes, "read");
    return 0;
}
