import FeatureKit
import Foundation
import Options
import Reference
import ServedRoutes
import ShippedFeatures
import Wire

/// Writes the pages that are made from tables in the code. `./dev docs` runs it at the top of the tree.
@main struct WritePages {
    static let declarations = try! Declarations(of: shippedFeatures)
    static let paths = Paths.all(with: ServedRoute.declared.map(\.outline))

    static let pages = [
        ("docs/reference/options.md", OptionsPage.markdown(with: declarations.options)),
        (MetricsPage.path, MetricsPage.markdown(with: declarations.metrics)),
        ("docs/reference/commands.md", CommandsPage.markdown),
        ("docs/reference/http.md", HTTPPage.markdown(of: paths)),
        ("docs/reference/openapi.json", OpenAPI.document(of: paths)),
    ]

    static func main() throws {
        for (path, page) in pages where (try? String(contentsOfFile: path, encoding: .utf8)) != page
        {
            try page.write(toFile: path, atomically: true, encoding: .utf8)
            print("wrote \(path)")
        }
    }
}
