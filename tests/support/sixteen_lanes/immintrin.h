// The two AVX-512 functions of the convolution's kernel in plain C++, so that a processor without them can test its 16 lanes.
typedef float __m512 __attribute__((vector_size(64)));

static inline __m512 _mm512_set1_ps(float x) { return x - __m512{}; }

static inline __m512 _mm512_fmadd_ps(__m512 a, __m512 b, __m512 c) {
    for (int i = 0; i < 16; i++) c[i] = __builtin_fmaf(a[i], b[i], c[i]);
    return c;
}
