import FeatureKit
import Foundation
import Options
import Reference
import ShippedFeatures
import Wire

/// Writes the pages that are made from tables in the code. `./dev docs` runs it at the top of the tree.
@main struct WritePages {
    static let declarations = try! Declarations(of: shippedFeatures)

    static let pages = [
        ("docs/reference/options.md", OptionsText.markdown(with: declarations.options)),
        (MetricsPage.path, MetricsPage.markdown(with: declarations.metrics)),
        ("docs/reference/commands.md", CommandsPage.markdown),
        ("docs/reference/http.md", HTTPPage.markdown),
        ("docs/reference/openapi.json", OpenAPI.document),
    ]

    static func main() throws {
        for (path, page) in pages where (try? String(contentsOfFile: path, encoding: .utf8)) != page
        {
            try page.write(toFile: path, atomically: true, encoding: .utf8)
            print("wrote \(path)")
        }
    }
}
